"""The commands for certificates, tokens, permissions and quotas."""
