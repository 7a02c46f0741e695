"""When a replica stands for election, and when a voter grants its vote."""
