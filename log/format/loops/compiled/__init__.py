"""The loops in Cython. Their twins in ``plain/`` say what they do."""
