"""Jobs under each kind of limit."""

import time

from django_backwave import Limit, SlowDown, job

crm = Limit("crm", at_once=3)


@job(name="push", limit=crm, turns="{tenant}", max_attempts=100)
def push(tenant="a", seconds=0):
    time.sleep(seconds)
    return tenant


@job(name="pull", limit=crm, turns="{tenant}", takes_context=True)
def pull(context, tenant="a", header=None):
    if context.attempt == 1:
        raise SlowDown(header)


@job(name="export", limit=Limit(at_once=1, each="tenant:{tenant}"), takes_context=True)
def export(context, tenant="a"):
    return context.fence


@job(name="text", limit=Limit("sms", starts=20, per=1), takes_context=True)
def text(context):
    return context._claimed.claimed_at.timestamp()


@job(name="resize", turns="{tenant}")
def resize(tenant="a"):
    return tenant


@job(name="roomy", limit=Limit(at_once=200), turns="{tenant}")
def roomy(tenant="a"):
    return time.monotonic()


def sleep(seconds):
    began = time.monotonic()
    time.sleep(seconds)
    return [began, time.monotonic()]


in_all = Limit("in all", at_once=5)


@job(name="both", limit=[in_all, Limit("per tenant", at_once=2, each="tenant:{tenant}")])
def both(tenant="a", seconds=0):
    return sleep(seconds)


@job(name="alone", limit=in_all)
def alone(tenant="z"): ...


@job(name="single", limit=Limit(at_once=1))
def single(tenant="a", seconds=0):
    return sleep(seconds)


@job(name="renamed", aliases=["former"], limit=Limit(at_once=1))
def renamed(tenant="a", seconds=0):
    return sleep(seconds)


@job(name="nag", turns="{tenant}", takes_context=True)
def nag(context, tenant="a"):
    if tenant == "a":
        raise SlowDown("86400")


@job(name="free")
def free(tenant="a"):
    return time.monotonic()
