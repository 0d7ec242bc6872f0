"""A FastAPI service that sells each seat once, on a directory or on a cluster."""
