"""``quorumlog cluster``, without its commands for backups."""
