"""How a node enforces quotas, for all protocols (docs/design/security.md)."""
