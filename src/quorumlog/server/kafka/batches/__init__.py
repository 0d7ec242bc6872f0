"""Turns the batches of Kafka's producers into stored batches, and these into what consumers get.

There is no I/O here. The functions are generators that yield after about 1 ms of work, so that the
caller can let other tasks run. A small batch never yields. ``log/format/kafka`` has the encoding of
the records.
"""
