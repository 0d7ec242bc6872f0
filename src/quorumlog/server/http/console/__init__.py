"""The web console: files for a browser, which use only the JSON API of the node."""
