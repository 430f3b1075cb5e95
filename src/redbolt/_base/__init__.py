"""Utilities shared by all layers: process state, the clock, tokens and argument checks."""
