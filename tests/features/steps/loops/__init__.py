"""Loops over querysets; `tests/conformance/test_g21_loops.py` has their guarantee."""
