"""Transactions: data that is read with the acquire and written with the release."""
