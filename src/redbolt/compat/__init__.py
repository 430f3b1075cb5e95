"""Runs other libraries' locks on redbolt's engines, through `install` or through drop-in lock classes."""

from redbolt.compat._install import install

__all__ = ["install"]
