"""The limits on the memory of the data, the clients and the process."""
