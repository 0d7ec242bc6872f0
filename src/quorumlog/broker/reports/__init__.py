"""What nodes report to each other about their groups."""
