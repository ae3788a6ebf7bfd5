"""Real clusters of three nodes on loopback, and what must hold on them; `make clusters` runs `trials.py`."""
