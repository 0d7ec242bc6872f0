"""The JSON API of the HTTP port: a gateway that calls the cluster as a client, for its caller.

``gateway`` finds the route of a request in ``routes``, and ``openapi`` describes the same table.
"""
