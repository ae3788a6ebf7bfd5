"""Writes for messages: ``inbox.py`` records incoming ones, ``message_sequences.py`` orders outgoing ones."""
