"""PyInstaller finds the hook in this folder through an entry point."""


def hook_dirs() -> list[str]:
    """Return the directories that contain PyInstaller hooks."""
    return list(__path__)
