"""Runners: the processes in which jobs with `process=True` run."""
