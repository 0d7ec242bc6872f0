"""The streams on which producers send records."""
