"""The writes of messages: ``inbox.py`` remembers incoming ones, ``message_sequences.py`` orders outgoing ones."""
