"""Tells PyInstaller what it cannot see: the Lua scripts, and the modules that are imported by name."""

from PyInstaller.utils.hooks import collect_data_files, collect_submodules

# Programs import these modules explicitly if they need them. Always bundling them would pull in unused
# dependencies.
_OPTIONAL = "__main__", "_cli", "_tools.pyinstaller", "opentelemetry", "prometheus", "pytest_plugin"
_FRAMEWORKS = "django", "sqlalchemy", "asyncio.sqlalchemy"

datas = collect_data_files("redbolt", includes=["**/*.lua"])
hiddenimports = collect_submodules(
    "redbolt", lambda name: name.partition(".")[2] not in _OPTIONAL + _FRAMEWORKS, "ignore"
)
