"""A lazy export is imported on its first use, and cached for later uses."""

from importlib import import_module

import pytest

import redbolt
import redbolt.asyncio


@pytest.mark.parametrize("package", [redbolt, redbolt.asyncio], ids=lambda package: package.__name__)
def test_lazy_export_is_imported_only_once(package, monkeypatch):
    imported = []

    def counted_import(module):
        imported.append(module)
        return import_module(module)

    monkeypatch.setattr(package, "import_module", counted_import)
    assert "Stock" in package._LAZY_IMPORTS

    for name, module in package._LAZY_IMPORTS.items():
        monkeypatch.delitem(vars(package), name, raising=False)
        imported.clear()

        for _ in range(3):
            assert getattr(package, name) is getattr(import_module(module), name)

        assert imported == [module]
