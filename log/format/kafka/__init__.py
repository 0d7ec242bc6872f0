"""Kafka's encoding of records, in which a stored batch can have its body (docs/design/kafka.md).

The loops over the records are ``from_kafka`` and ``to_kafka`` in ``log/format/loops/``.

Long functions are generators that yield after about 1 ms of work, so that a caller in the event
loop can let other tasks run (``work.py``). A small batch never yields.
"""
