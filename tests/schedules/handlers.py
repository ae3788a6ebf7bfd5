"""Jobs that tests schedule."""

from django_backwave import job


@job(name="tick")
def tick(at=None, who=None):
    return at


@job(name="daily", key="report:{day}", on_conflict="reject")
def daily(day): ...


@job(name="flaky")
def flaky():
    raise OSError("the supplier is away")


def broken_key(**_):
    raise LookupError("s3cret")


@job(name="unkeyable", key=broken_key)
def unkeyable(): ...
