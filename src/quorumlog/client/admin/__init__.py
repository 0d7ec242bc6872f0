"""The calls that manage a cluster: its topics, nodes, permissions and quotas."""
