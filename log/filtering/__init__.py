"""Reads that return only some records: by event time, key or content (decision 0045).

``read_filter`` has the conditions, and ``matching`` applies them to a batch. ``scanner`` walks
through a log, and skips what ``time_index`` rules out. ``indexer`` builds that index in advance.
"""
