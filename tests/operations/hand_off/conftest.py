"""Fixtures for the tests of hand-offs."""

from tests.support.waiters import line  # noqa: F401
