"""Opens a log: checks that its files belong together, and finishes what a crash interrupted."""
