"""The latency of a service beside other work on its nodes, on quorumlog, Kafka and JetStream.

The service is a steady load of :mod:`bench.loads`. ``neighbour`` runs the other work in processes.
``quorumlog``, ``kafka`` and ``jetstream`` have the nodes, data and neighbours of each system.
``rows`` combines them, ``measure`` takes the figures, and ``table`` shows them.
"""
