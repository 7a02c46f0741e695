"""When a node serves clients, and when a primary stops accepting writes."""
