"""Principals, tokens and rules, without input or output. ``broker/access/`` enforces them."""
