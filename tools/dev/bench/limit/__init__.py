"""Whether `maxmemory` holds, and whether chores make clients wait."""
