"""The worker as an OS process: stop signals, memory, exit, and the supervisor with its child processes."""
