"""Reaches the process that serves a ``file:`` directory, and starts one if there is none.

``connector.py`` decides what to do, ``node_process.py`` has the system calls for it, and
``early_start.py`` shortens the first start. The other side is ``quorumlog.local.process``.
"""
