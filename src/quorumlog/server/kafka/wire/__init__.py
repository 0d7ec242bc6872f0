"""The bytes of Kafka's requests and responses. A node reads requests and writes responses."""
