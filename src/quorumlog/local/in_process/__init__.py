"""Runs the node in the process of the program: for ``memory:``, and for exclusive directories."""
