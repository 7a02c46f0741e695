"""Steps that several protocols share, such as sending a heartbeat or changing roles."""
