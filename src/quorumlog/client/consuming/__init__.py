"""From a partition to the program: readers, their streams, and consumers."""
