"""The pure engine on Windows, tested under Wine."""
