"""How every protocol but Kafka follows a partition (docs/design/read-path.md)."""
