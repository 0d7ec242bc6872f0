"""Position files, with which a read by key takes single records out of large batches."""
