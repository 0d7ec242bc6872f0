"""The key index: finds the records of a key in a log, and numbers them with versions 0, 1, 2 and so
on.

It is derived from the log, and can be built again from it. In reading order: ``versions``,
``store`` with ``runs`` and ``files``, ``index``, then ``appends`` for writers and ``reading`` for
readers. ``building`` is for restores, and ``sqlite_store`` for the indexes of earlier releases.
"""
