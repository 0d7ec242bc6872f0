"""The node without a network, whichever process runs it."""
