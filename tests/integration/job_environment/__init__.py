"""Code that works in a management command works the same in a job.

`process_facts.py` lists what code can see of its surroundings, and `known_differences.py` has the differences
that are justified. Over a thousand facts, such as signal handlers and session settings, are compared between
a command and six kinds of job. A difference fails the test until `known_differences.py` justifies it.
"""
