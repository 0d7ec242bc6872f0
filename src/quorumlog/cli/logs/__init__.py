"""``quorumlog log``: the commands that work on the files of a log."""
