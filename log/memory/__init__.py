"""What an open log holds in memory: its newest batches, and the disk work that is pending."""
