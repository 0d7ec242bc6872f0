"""The controller of a node, and the reconcilers that move the cluster towards the metadata."""
