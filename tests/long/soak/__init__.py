"""Soak tests. The documentation contains their figures."""
