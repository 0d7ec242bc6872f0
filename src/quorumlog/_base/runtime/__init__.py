"""What all layers need of their process: tasks, threads, disks, clocks, log lines and counters."""
