"""Long runs. The documentation contains their figures."""
