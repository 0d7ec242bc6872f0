"""The dead letters of a consumer group's ``work`` (docs/design/tables-and-groups.md)."""
