"""The simulated operating system: time, processes, TCP and disks."""
