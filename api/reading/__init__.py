"""The streams on which consumers get records."""
