"""Reaches the process that serves a ``file:`` directory, and starts one if there is none."""
