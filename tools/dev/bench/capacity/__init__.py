"""The capacity benchmark: keys per MB of memory, with and without value compression."""
