"""What the ratios of a measure mean, beyond the method in RESULTS.md. Each note stands under its tables."""

RATIO_NOTES = {
    "arrivals": "A CPU time below 1.00 × is less than pgqueuer's.",
    "startup": "A ratio divides the value with the app by the value without it.",
    "drain": "Rates are in jobs per second, and *of raw-psycopg* divides those of two processes.\n"
    "The ratio to pgqueuer is the median of the rounds' own ratios, with its 95% confidence interval.",
    "request": "The last column compares the CPU time of client and server together.",
    "coroutines": "A CPU time below 1.00 × is less than pgqueuer's.\n"
    "pgqueuer has `max_concurrent_tasks=40`, and batches of 20, which is the most that this limit allows.",
    "celery": "The last column compares our rate with that of the row.",
    "flat": "The last column divides each rate by that of the first row.",
    "forks": "*Of its time* compares CPU time.",
}
