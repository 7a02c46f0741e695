"""The parts that the simulators share."""
