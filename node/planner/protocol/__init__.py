"""Automatic cluster formation, repair and scaling to a declared shape. See README.md."""
