"""Producers and consumers: ``AsyncClient``, and ``Client`` for programs without asyncio.

From the bottom up: ``transport`` is the interface to the network, ``grpc_transport`` implements it.
``routing`` finds the node for a request. ``producing`` writes, ``consuming`` reads, and ``groups``
shares the reading. ``client`` combines them, and ``blocking`` runs a client in a thread.
"""
