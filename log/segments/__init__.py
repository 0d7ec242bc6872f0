"""The files of one segment: their names, header, mark, index and encryption."""
