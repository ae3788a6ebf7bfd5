"""Real workers in a small project, used as a developer does, on whichever system runs these tests.

`pytest tests/systems` runs them, with the `pytest.ini` of this folder; they are in no part of
`tests/parts.py`. `make test-windows` runs them under Wine.
"""
