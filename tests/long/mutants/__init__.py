"""Deliberate bugs in the library, one broken rule at a time. The test suite must detect each of them."""
