"""Claims, and the release of unknown claims."""
