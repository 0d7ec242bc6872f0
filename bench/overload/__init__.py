"""What a cluster completes when it is offered more than it can carry."""
