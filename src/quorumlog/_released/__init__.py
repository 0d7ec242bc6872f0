"""What exists only for released programs, data and nodes."""
