"""How a node enforces quotas, for all protocols (decision 0055)."""
