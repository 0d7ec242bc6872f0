"""The rules for the files of a ``file:`` directory, which it shares with its user."""
