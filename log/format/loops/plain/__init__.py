"""The loops in Python. Each module specifies its twin in ``compiled/``."""
