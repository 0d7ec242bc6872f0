"""Kafka's consumer groups. In a classic one a member assigns, and in the new protocol the node.

``names`` finds the table of a group. ``rebalance`` has the rules of a group, ``stored`` its members
as keys, and ``coordinator`` connects the two. ``positions`` has the committed offsets. The handlers
of requests begin in ``calls``.

For the new protocol, ``seated`` has the rules, ``seats`` the keys, ``migration`` its classic
members, ``timing`` the settings, and ``overview`` what admin clients see.
"""
