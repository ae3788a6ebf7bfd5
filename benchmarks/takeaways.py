"""What each measure means for a user. These sentences have no figures, so they hold after any run."""

TAKEAWAYS = {
    "failures": "By default we take over from a killed worker sooner than the others, but only on the same "
    "Linux host, and otherwise after the lease, as at a freeze.\n"
    "pgqueuer and procrastinate's reliable setup take over from a frozen worker sooner than we do.\n"
    "The table leaves out pgqueuer with a connection pool, which in one trial of the outages wrote no row "
    "twice, but failed one job.\n"
    "In their reliable setups, Celery and procrastinate resume a few seconds sooner after a deploy, and "
    "Celery, whose Redis stays up, also writes once in both outages.\n"
    "In our outages, only the job whose own write has failed runs again, but async jobs and "
    "[some others](guarantees.md#an-outage-that-outlasts-the-lease) would too.\n"
    "A longer lease delays recovery from a crash, which `--take-over` avoids, and from a freeze.\n"
    "[Atomic jobs](failures.md#atomic-jobs) write once, but a database restart repeats the running ones, "
    "and only their database writes are protected.\n"
    "A plain transaction should protect any queue's writes at `kill -9`, but not at a freeze.",
    "arrivals": "If you have a few jobs per second or fewer, this is the load that the queue puts on your "
    "database.",
    "startup": "Each start of a web process, command or test run takes this extra time, even if it enqueues "
    "nothing.",
    "drain": "These rates matter only for a backlog of very short jobs.\n"
    "The tuned table gives dramatiq one process for each worker, like ours, so it is slower there than "
    "with its default of one for each core.",
    "enqueue": "To enqueue thousands of jobs, use `enqueue_many()`, which is many times faster than a loop.",
    "pickup": "With PostgreSQL's notifications a job starts within milliseconds, and without them it waits "
    "for the worker's next poll.",
    "request": "An enqueue with a key or `after=` slows your view about as much as saving a few rows.",
    "work": "The queue adds less than a millisecond of CPU time to a plain job, and more to an atomic job, "
    "which needs a commit of its own.",
    "features": "Workers can't take the jobs of a limit or a chain in large batches, but you notice the "
    "extra cost only if the jobs are very short.",
    "coroutines": "Django's async ORM runs each query in a thread, which costs more CPU time than asyncpg "
    "does, but only in the jobs that query.",
    "runners": "`process=True` adds well under a millisecond to a job, and each runner needs the memory and "
    "startup time of a Django process.",
    "celery": "Each task's start is committed to the database, but the three workers differ by a "
    "millisecond or less per task, so you notice it only with very short tasks.",
    "forks": "A new process for each task costs less time than under Celery, and a worker needs somewhat "
    "more memory with one slot, but much less with four.",
    "steps": "A plain step costs about as much as a query, and an atomic step over twice as much.\n"
    "A job with many steps takes longer to wake, and sleeping jobs cost almost nothing.",
    "loops": "An atomic `each()` also reads each row and stores its position, so for a single insert it has "
    "less than half the hand-written rate.\n"
    "With an insert for each row, `each_batch()` costs little more than a hand-written loop.\n"
    "No loop's memory grows with the table.",
    "consumer": "A consumer also records each message's id and resets its session, which you notice with "
    "short handlers.\n"
    "With `batch=100` it is faster than the hand-written consumer.",
    "sequences": "One sequence runs one job at a time, so its rate is low however many workers you have, and "
    "many sequences run side by side.",
    "arrival": "Even in a steady, heavy stream of jobs, a job waits only milliseconds before it starts.",
    "mariadb": "The same jobs need more statements on MariaDB, so choose PostgreSQL if you have thousands of "
    "jobs per second.",
    "shards": "A job costs only somewhat more with many shards than with one, so each further database "
    "server adds most of its capacity.",
    "flat": "Millions of finished or future jobs hardly slow the workers.\n"
    "The effect of a snapshot that is held for a minute varies between trials, from none to a third of the "
    "rate.",
    "sqlite": "With the quickstart's options, several workers and web processes can share one SQLite file "
    "without lock errors.",
    "memory": "The worker's own memory doesn't grow with the number of jobs that it has run.",
    "connections": "A handler that queries needs a connection while it runs, and an idle worker gives "
    "those back.",
}
