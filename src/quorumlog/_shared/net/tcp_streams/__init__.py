"""Moves the messages of a duplex gRPC stream to a plain TCP connection.

A message through ``grpc.aio`` passes through two threads on each side, and costs several times as
much CPU time as one through asyncio's own sockets. The gRPC call stays open: it identifies the
caller and carries the final status. If the connection cannot be made, the messages stay on gRPC.
docs/design/write-path.md has the reasons.

``connection`` carries the messages over TCP. ``handshake`` and ``listener`` bind a connection to
its call. ``switching`` changes over without losing the order.
"""
