"""The bytes of batches and records, which are the same on disk and on the network."""
