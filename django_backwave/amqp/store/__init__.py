"""The writes of messages: ``inbox.py`` remembers incoming ones, ``sequences.py`` orders outgoing ones."""
