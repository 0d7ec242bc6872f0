"""Backs up a whole cluster over the network to a bucket, and restores it (decision 0056)."""
