"""Imports eventlet without its deprecation warning, and patches nothing."""

import warnings

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import eventlet  # noqa: F401
