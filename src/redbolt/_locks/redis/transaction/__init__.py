"""Transactions, which read data along with the acquire and write it along with the release."""
