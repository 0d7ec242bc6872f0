"""What clients and nodes agree on: messages, ids, names, limits and the keys of groups."""
