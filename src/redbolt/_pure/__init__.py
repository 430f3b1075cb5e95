"""The pure Python engine. It runs wherever Python does, and behaves the same as the native engine."""

from redbolt._pure.engine import Engine

__all__ = ["Engine"]
