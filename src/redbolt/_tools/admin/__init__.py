"""Inspects and force-releases other processes' locks, for `redbolt.admin` and the command line."""
