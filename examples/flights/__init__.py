"""The demo of ``make run``: no record is lost when a leader is killed.

It starts three nodes as processes and produces 336,776 records. After half of them, it kills the
leader of partition 0 with SIGKILL. At the end it replays all records and checks them, while a
service writes and measures its latency. ``demo.py`` contains these steps.
"""
