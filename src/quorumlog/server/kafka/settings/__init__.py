"""Kafka's settings of topics, groups and brokers, and what they are here (docs/design/kafka.md).

The metadata keeps the *stored* settings of a topic: the texts that Kafka's clients have set. Some
of them map to fields of the topic's ``TopicConfig``, which native clients can change too. The
*given* settings are the stored ones that are still true, and texts for what native clients have
set. Clients see these as the topic's own, and all others as defaults.

==================  ===============================================================
``definitions.py``  the names, their types, and the values that Kafka accepts
``meaning.py``      from given settings to a ``TopicConfig``, and back
``shown.py``        what clients read for a topic and for a broker
``changing.py``     the edits of a request, and why one is refused
``producing.py``    the settings that apply to the batches of Kafka's producers
``of_groups.py``    the settings of a consumer group, which are keys of its table
==================  ===============================================================
"""
