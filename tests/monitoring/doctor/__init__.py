"""The doctor: its checks and its command."""
