"""What Kafka's requests about transactions share. The coordinator is in ``transactions/``.

``calls`` has the permissions and the error codes, and ``confirmations`` the part of Produce.
"""
