"""The coordinator of Kafka's transactions (docs/design/transactions.md).

One table has all transactional ids (``protocol/transaction_keys.py``), and its leader is the
coordinator. In reading order:

- ``rules`` decides what each request does to an id. It does no I/O.
- ``led_table`` stores the decisions, and ``coordinator`` answers when they are committed.
- ``packs`` keeps the millions of idle ids of Flink in little memory.
- ``deliveries`` knows which targets lack the end of a transaction, and ``ends`` takes it there.
- ``pending_offsets`` is the part in a consumer group. That in a partition is in ``partition/``.
- ``node`` is the way to the coordinator from any node, and ``sweep`` ends what that has lost.
- ``wake_ups`` closes a connection of a producer that hangs before it sends its offsets.
"""
