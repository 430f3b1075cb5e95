"""Fixtures for the tests of hand-offs."""

from tests.support.waiters import waiters  # noqa: F401
