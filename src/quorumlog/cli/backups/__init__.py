"""The commands that back up, restore, recover and import."""
