"""The simulated implementation of `node/platforms`, with the same modules and names."""
