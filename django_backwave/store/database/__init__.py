"""Database utilities that the whole store uses: the clock, locks, transactions, errors and notifications."""
