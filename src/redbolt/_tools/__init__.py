"""Inspection, test servers and packaging. No lock or service depends on this package."""
