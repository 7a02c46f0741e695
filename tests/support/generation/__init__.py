"""Generation of random requests from the declared syntax of commands."""
