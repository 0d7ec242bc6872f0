"""Connections: addresses, channels of gRPC, streams on TCP, the HTTP server and TLS."""
