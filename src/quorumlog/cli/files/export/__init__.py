"""Writes records as lines, JSON lines, CSV or Parquet."""
