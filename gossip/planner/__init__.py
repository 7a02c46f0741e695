"""Lets the nodes form a cluster, repair it, and keep its declared shape; see README.md."""
