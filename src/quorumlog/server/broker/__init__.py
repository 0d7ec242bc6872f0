"""What a node does for its clients, whatever their protocol."""
