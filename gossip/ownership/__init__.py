"""When a slot changes its owner, and how conflicting claims are resolved."""
