"""Steps, sleep and events; `tests/conformance/test_g19_steps.py` has their guarantee."""
