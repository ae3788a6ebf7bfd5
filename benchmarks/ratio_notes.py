"""What the ratios of a measure mean. Each note stands under that measure's tables."""

#: Without this, a reader who divides two columns takes the ratio for a mistake.
PER_ROUND = "Each ratio is the median of the rounds' ratios, and not a quotient of the values shown."

RATIO_NOTES = {
    "arrivals": "A CPU time below 1.00 × is less than pgqueuer's.",
    "startup": "A ratio divides the value with the app by the value without it, within one round.\n"
    "Each column is a separate median of the rounds, and the machine's speed varies between them, so "
    "dividing the first two columns can give another ratio.",
    "drain": "Rates are in jobs per second, and *of raw-psycopg* divides those of two processes.\n"
    "The ratio to pgqueuer is the median of the rounds' own ratios, with its 95% confidence interval.",
    "request": f"The last column compares the CPU time of client and server together.\n{PER_ROUND}",
    "coroutines": "A CPU time below 1.00 × is less than pgqueuer's.\n"
    "pgqueuer has `max_concurrent_tasks=40`, and batches of 20, which is the most that this limit allows.\n"
    f"{PER_ROUND}",
    "celery": f"The last column compares our rate with that of the row.\n{PER_ROUND}",
    "flat": "The last column divides each rate by that of the first row.",
    "forks": f"*Of its time* compares CPU time.\n{PER_ROUND}",
    "shards": "The first table's ratios are medians of the rounds' ratios, and not quotients of its values.",
} | dict.fromkeys(
    ("enqueue", "work", "features", "runners", "steps", "loops", "sequences", "arrival", "mariadb"),
    PER_ROUND,
)
