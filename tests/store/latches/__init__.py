"""Jobs that come after others, and reactions to dead letters."""
