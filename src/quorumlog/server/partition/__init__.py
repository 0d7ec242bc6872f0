"""The replicated log of one partition: its state machine, its appends and its reads."""
