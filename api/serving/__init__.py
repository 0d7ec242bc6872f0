"""What all services share: how a call arrives, is checked, and reaches its method."""
