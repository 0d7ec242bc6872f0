"""What the command line and the HTTP API show, collected with the calls of a client."""
