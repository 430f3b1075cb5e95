"""PyInstaller finds the hook in this folder through an entry point."""


def hook_dirs() -> list[str]:
    """The folders with hooks."""
    return list(__path__)
