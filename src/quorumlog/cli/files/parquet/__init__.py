"""Reads Parquet files. All modules need pyarrow."""
