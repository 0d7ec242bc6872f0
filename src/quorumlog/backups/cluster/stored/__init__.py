"""What the backups of a cluster consist of, and how they are read and written.

``archive.py`` has the layout of a location, ``manifest.py`` the description of one backup, and
``objects.py`` the bytes of its batches. ``pieces.py`` reads the copies from object storage,
``damage.py`` checks what is stored, and ``repeating.py`` repeats failed requests.
"""
