"""What a worker does next, decided without clock, chance or database; `driver` has the whole."""
