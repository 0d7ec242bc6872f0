"""An event store in a topic."""
