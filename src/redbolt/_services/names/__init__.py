"""Builds names from templates and the arguments of a call."""
