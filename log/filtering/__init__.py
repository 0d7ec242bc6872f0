"""Reads that return only some records: by event time, key or content.

``read_filter`` has the conditions. ``matching`` applies them to a batch, and ``step`` to the stored
bytes of many. ``scanner`` walks through a log, and skips what ``time_index`` rules out. ``indexer``
builds that index in advance.
"""
