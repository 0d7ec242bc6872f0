"""A small HTTP/1.1 server whose limits hold for any caller. It knows nothing of its paths."""
