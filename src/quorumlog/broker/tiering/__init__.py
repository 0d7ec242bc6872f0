"""The old records of partitions in object storage (decision 0057)."""
