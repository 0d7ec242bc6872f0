"""The ports on which a node serves clients, and the callers that they admit."""
