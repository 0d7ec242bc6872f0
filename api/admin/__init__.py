"""The parts of the service Admin that report on the cluster."""
