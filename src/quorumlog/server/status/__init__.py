"""What nodes report about each other, and the checks of which changes are safe."""
