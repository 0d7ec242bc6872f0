"""The key index: finds the records of a key in a log, and numbers them with versions 0, 1, 2 and so
on. With its rules, it is the engine of streams for embedded logs and for nodes.

It is derived from the log, and can be built again from it. In reading order: ``versions``,
``store`` with ``runs`` and ``files``, ``index`` and ``recent``. Then ``appends`` has the rules for
writers, and ``page_read`` and ``paging`` those for readers. ``building`` is for restores.
"""
