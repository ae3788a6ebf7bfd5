"""The writes of messages: ``inbox.py`` remembers those that came in, ``sequences.py`` orders the others."""
