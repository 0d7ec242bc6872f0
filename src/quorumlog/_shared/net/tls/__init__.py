"""TLS with mutual authentication. docs/design/security.md has the reasons.

``settings`` names the files, ``pem`` decodes them, and ``contexts`` passes them to OpenSSL.
``grpc_trial`` tries them with gRPC. ``certificates`` decides which state of them is in use.
``session`` runs TLS on bytes, and ``diagnosis`` finds out why a connection was refused.
``shared_port`` lets a node accept clear text as well. ``authority`` issues certificates.
"""
