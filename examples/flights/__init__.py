"""The demo of ``make run``: no record is lost when a leader is killed or a bit flips.

It starts three nodes as processes and produces 336,776 records. After half of them, it kills the
leader of partition 0 with SIGKILL. At the end it flips a bit in a leader's log, and replays and
checks all records, while a service writes and measures its latency. ``demo.py`` contains these
steps.
"""
