"""The pure engine on Windows. Only the GitHub workflow ``long`` runs these tests."""
