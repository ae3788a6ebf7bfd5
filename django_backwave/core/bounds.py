"""Limits of columns and options. Lengths are characters."""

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
SCHEDULE_NAME_LENGTH, SCHEDULE_ID_LENGTH = 200, 210
RULE_LENGTH = 500

#: Occurrences that a schedule makes up for, and that ``upcoming()`` returns.
MOST_OCCURRENCES = 1000

#: The priorities that ``django.tasks`` allows.
LOWEST, HIGHEST = -100, 100

#: The last attempt number: a job that has had it is not claimed any more, as there is none to rise to.
LAST_ATTEMPT = 2**31 - 1

#: The most that a place's ``fence`` and a limit's ``takes`` hold. Only an edit by hand leads there, and they
#: then begin again.
LAST_COUNT = 2**63 - 1

#: The largest number that the column of failures holds.
MOST_FAILURES = 2**31 - 1

#: Seconds of a lease, of a timeout, until a job expires, and for which its key is taken.
SHORTEST, LONGEST = 1, 10**9

#: Seconds by which the database's clock may go back and only cause a wait of that length.
STEP_BACK = 5.0

#: Tags that an enqueue, and that an attempt may give; and how many of a job's are kept.
MOST_TAGS, KEPT_TAGS = 50, 100

PROGRESS_MESSAGE_LENGTH = 200
PROGRESS_MOST = 10**15

#: Bytes of JSON.
HEADERS_SIZE = 4 * 1024

#: How many attempts of a job are kept.
KEPT_ATTEMPTS = 100

#: The jobs that one job may come after, and the pairs of parent and child that one call may write.
MOST_PARENTS, MOST_PAIRS = 10_000, 100_000

#: A limit's name and a tenant's, which make a lane; a limit's numbers; the seconds of its period.
LIMIT_LENGTH, TENANT_LENGTH = 140, 100
MOST_AT_ONCE, MOST_STARTS, LONGEST_PERIOD = 1000, 10**9, 31 * 24 * 3600

#: The limits of one job.
MOST_LIMITS = 10

#: Seconds for which a handler may run on after its attempt has ended, before that needs attention.
LATE = 60.0

#: Seconds within which even a busy worker looks at the head of its queue again.
SOON = 15.0
