"""Render the history of a cluster as an SVG timeline embedded in an HTML report."""
