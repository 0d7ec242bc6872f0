"""The key index on disk: sorted files that are written once, and merged in the background.

From the bottom: ``blocks`` checks and encrypts bytes, ``run`` is one file, ``merging`` makes one
of several, and ``layers`` is a directory of them. These know only names and values. ``rows`` and
``histories`` say what those mean, and ``store`` answers the queries of the index.
"""
