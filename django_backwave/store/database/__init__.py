"""What all statements need of a database: its clock, locks, transactions and errors."""
