"""Principals, tokens and rules, without input or output. ``access/`` enforces them."""
