"""The metrics of a node. A scrape reads them from the parts of the node."""
