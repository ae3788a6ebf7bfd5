"""Arguments that are not plain JSON."""
