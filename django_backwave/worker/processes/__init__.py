"""A worker as a process: its signals, its memory, and the children of a supervisor."""
