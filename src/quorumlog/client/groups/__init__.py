"""Consumer groups and work queues. Both keep their state in a table
(:mod:`quorumlog.server.groups`)."""
