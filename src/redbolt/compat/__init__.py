"""Other libraries' locks on redbolt's engines: `install`, and a module of classes for each library."""

from redbolt.compat._install import install

__all__ = ["install"]
