"""One module for each request of Kafka. Its ``API`` is listed in
:mod:`quorumlog.server.kafka.apis`.

The session of a connection decodes a request, and calls the module's ``_handle`` with a
:class:`~quorumlog.server.kafka.call.Call`. Most responses have an error code for each topic,
partition or group, so one failed part does not fail the others. If ``_handle`` raises, the module's
``_refuse`` makes the response. Without a ``_refuse``, the connection ends.
"""
