"""The pages of schedules: ``views`` answers requests, ``forms`` reads input, ``display`` formats."""
