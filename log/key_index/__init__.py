"""The key index: finds the records of a key in a log, and numbers them with versions 0, 1, 2 and so
on.

It is derived from the log, and can be built again from it. In reading order: ``versions``,
``store`` with ``sqlite_store`` and ``buffered_store``, ``index`` with ``entry_cache``, then
``appends`` for writers and ``reading`` for readers. ``building`` is for restores.
"""
