"""The loads that services have, on quorumlog, Kafka and NATS JetStream.

``steady`` sends keyed records on a schedule while a group reads them, and ``tools`` runs
Kafka's own tools. ``systems`` starts the servers, ``measure`` puts each load on each of them,
``results`` keeps the figures, and ``tables`` shows them. ``traffic`` and ``clients`` are the two
processes that make a steady load; :mod:`bench.soak` and :mod:`bench.mixed` use them too.
"""
