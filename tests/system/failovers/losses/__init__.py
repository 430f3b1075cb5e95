"""Generated failovers under load, after which the new primary must have all that a caller was told."""
