"""Inspects and releases locks from outside, for `redbolt.admin` and the command."""
