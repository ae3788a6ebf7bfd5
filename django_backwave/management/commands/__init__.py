"""One command per file. Commands parse options and call other modules, which hold the logic."""
