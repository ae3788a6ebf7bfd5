"""The bounds of columns and options. Lengths are in characters."""

NAME_LENGTH = 255
QUEUE_LENGTH = 100
WORKER_LENGTH = 255
ACTOR_LENGTH = 255
NOTE_LENGTH = 500
TAG_KEY_LENGTH = 50
TAG_VALUE_LENGTH = 100
MARK_LENGTH = 100
KEY_LENGTH = 255
LANE_LENGTH = 255
SCHEMA_LENGTH = 100
SCHEDULE_NAME_LENGTH = 200
SCHEDULE_ID_LENGTH = 210
RULE_LENGTH = 500

#: The most occurrences that a schedule catches up on, and that ``upcoming()`` returns.
MAX_OCCURRENCES = 1000

#: The priorities that ``django.tasks`` allows.
MIN_PRIORITY = -100
MAX_PRIORITY = 100

#: The highest attempt number. A job that has reached it is never claimed again, as the column would overflow.
LAST_ATTEMPT = 2**31 - 1

#: The maximum of the 64-bit counters ``Place.fence`` and ``Limit.takes``. Only a manual edit of the row can
#: reach it, and the counter then starts over instead of overflowing.
MAX_COUNTER = 2**63 - 1

#: The largest number that the column of failures holds.
MAX_FAILURES = 2**31 - 1

#: The allowed range, in seconds, of a job's lease, timeout, ``expires`` and ``unique_for``.
MIN_SECONDS = 1
MAX_SECONDS = 10**9

#: If the database's clock goes back by at most this much, stored timestamps are not corrected. Jobs then
#: just wait a few seconds longer.
CLOCK_TOLERANCE_SECONDS = 5.0

MAX_TAGS = 50  # per enqueue, and per attempt
KEPT_TAGS = 100  # per job

PROGRESS_MESSAGE_LENGTH = 200
MAX_PROGRESS = 10**15

#: The maximum size of a job's headers, in bytes of JSON.
HEADERS_SIZE = 4 * 1024

#: How many attempts of a job are kept.
KEPT_ATTEMPTS = 100

MAX_PARENTS = 10_000  # per job
MAX_PAIRS = 100_000  # pairs of parent and child that one call may write

#: The maximum lengths of the two parts of a lane's name, which is "limit/tenant".
LIMIT_LENGTH = 140
TENANT_LENGTH = 100

#: The upper bounds of a limit's ``at_once``, ``starts`` and ``per`` (in seconds).
MAX_AT_ONCE = 1000
MAX_STARTS = 10**9
SHORTEST_PERIOD = 0.001
LONGEST_PERIOD = 31 * 24 * 3600

#: The most limits that one job may have.
MAX_LIMITS = 10

#: How long a handler may keep running after its attempt has ended, before monitoring reports it.
LATE_HANDLER_SECONDS = 60.0

#: A busy worker's claims may skip the head of a queue, but start there again at least this often.
HEAD_RECHECK_SECONDS = 15.0
