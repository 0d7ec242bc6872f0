"""Grown event stores. No run uses a stream twice, so only the page cache helps."""
