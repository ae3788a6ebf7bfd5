"""The queries of the test helpers."""
