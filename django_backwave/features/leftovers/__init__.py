"""Warns of jobs, workers and pauses in databases that the settings leave out. ``add_on.py`` has it all."""
