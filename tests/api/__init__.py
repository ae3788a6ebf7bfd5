"""Only `handlers.py` is here: the pickles in `tests/kept` name it, so it cannot move to `tests/client`."""
