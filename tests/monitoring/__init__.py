"""The tally, the overview, metrics, health, traces and the progress tag."""
