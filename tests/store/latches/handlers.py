"""Steps of small workflows, and alarms."""

from django_backwave import GiveUp, job


@job(name="step")
def step(value=None):
    return value


@job(name="atomic_step", atomic=True)
def atomic_step(): ...


@job(name="total", takes_context=True)
def total(context):
    return [parent.output for parent in context.parents()]


@job(name="atotal", takes_context=True)
async def atotal(context):
    assert (await context.parents().acounts()).total()
    return [parent.output async for parent in context.parents()]


@job(name="render", key="page:{page}")
def render(page):
    return page


@job(name="joined", takes_context=True)
def joined(context):
    return [parent.output for parent in context.parents(as_given=True)]


@job(name="alert", queue_name="alarms", priority=50)
def alert(job_id):
    return job_id


@job(name="pager")
def pager(job_id):
    raise GiveUp("the pager is off")


@job(name="doomed", on_dead_letter=alert.using(tags=["alarm"]), max_attempts=1)
def doomed():
    raise GiveUp("no stock")
