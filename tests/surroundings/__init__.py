"""Code that works in a management command works the same in a job.

`facts.py` lists what code can see of its surroundings, and `known.py` has the differences that are justified.
"""
