"""valkey-glide, which the tests install only on the Python versions that it has wheels for."""

import sys
from importlib import import_module

import pytest


def import_glide():
    if sys.version_info >= (3, 15):
        return pytest.importorskip("glide", reason="valkey-glide has no wheel for this Python")
    return import_module("glide")
