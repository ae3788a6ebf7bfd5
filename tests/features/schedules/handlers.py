"""Jobs that tests schedule."""

from django_backwave import Snooze, job


@job(name="tick")
def tick(at=None, who=None):
    return at


@job(name="daily", key="report:{day}", on_conflict="reject")
def daily(day): ...


@job(name="flaky")
def flaky():
    raise OSError("the supplier is away")


@job(name="dozing", takes_context=True)
def dozing(context):
    raise OSError("the supplier is away") if context.attempt == 1 else Snooze(3600)


def broken_key(**_):
    raise LookupError("s3cret")


@job(name="unkeyable", key=broken_key)
def unkeyable(): ...
