"""Code that works in a management command works the same in a job.

`facts.py` lists what code can see of its surroundings, and `known.py` has the differences that are justified.
Over a thousand facts, such as signal handlers and session settings, are compared between a command and six
kinds of job. A difference fails the test until `known.py` justifies it.
"""
