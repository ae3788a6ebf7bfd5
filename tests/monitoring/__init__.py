"""The tally, the overview, the doctor and `why()`."""
