"""What nodes report to each other. Each module has the values of one report, and their encoding."""
