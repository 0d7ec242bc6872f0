"""Consumer groups, queues and event stores for gRPC clients in any language."""
