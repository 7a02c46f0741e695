"""The chart, the image, the Compose files, and what operators do to a cluster that runs itself."""
