"""Comparisons with other implementations, layouts and published results."""
