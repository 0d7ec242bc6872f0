"""The state machine of the cluster's nodes, topics, settings, permissions and quotas."""
