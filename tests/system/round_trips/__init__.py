"""Tests that count the network round trips of each call."""
