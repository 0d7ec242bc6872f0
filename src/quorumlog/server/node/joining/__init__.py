"""How a node forms or joins a cluster, and what it tells the other nodes about itself."""
