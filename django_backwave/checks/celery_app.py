"""What in a Celery app would fail or behave differently with ``backwave://``. This module imports Celery."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from importlib import import_module
from types import ModuleType
from typing import Any

from celery import signals
from celery.app.defaults import DEFAULTS
from celery.worker.control import Panel
from django.apps import apps
from django.core.checks import CheckMessage, Error, Warning
from django.db import connections

from django_backwave import conf
from django_backwave.contrib.celery import definitions, private, project

#: The signals that only Celery's own worker sends.
_UNSENT = (
    *("worker_before_create_process", "task_rejected", "task_unknown"),
    *(
        "eventlet_pool_started",
        "eventlet_pool_preshutdown",
        "eventlet_pool_postshutdown",
        "eventlet_pool_apply",
    ),
)

#: Settings that have no effect, each with what takes its place.
_IDLE = {
    "worker_send_task_events": "the admin and the metrics",
    "task_send_sent_event": "the admin and the metrics",
    "worker_direct": "a queue for each worker",
    "worker_consumer": "an AROUND hook",
    "worker_autoscaler": "--autoscale",
    "task_publish_retry": "always 3 more tries",
}


def findings() -> Iterator[CheckMessage]:
    """Yield the errors and the warnings."""
    app = project.app()
    yield from _broker(app)
    yield from _unsupported(app)
    if conf.value("CELERY_BEAT"):
        yield from _beat(app)
    for id, names, text, hint in _differences(app):
        if found := sorted(set(names)):
            yield Warning(f"{text}: {', '.join(found)}.", hint=hint, id=id)


def _broker(app: Any) -> Iterator[CheckMessage]:
    schemes = project.brokers(app)
    # Tests often run tasks eagerly, or send them nowhere.
    if schemes not in ({"backwave://"}, {"memory://"}) and not app.conf.task_always_eager:
        yield Error(
            f"Celery sends its tasks to {' or '.join(sorted(schemes))}, so backwave_worker misses them.",
            hint='Set CELERY_BROKER_URL to "backwave://", or BROKER_URL if your app has no namespace. Remove '
            "what beats that: broker= of Celery(), and CELERY_BROKER_URL and CELERY_BROKER_WRITE_URL in the "
            "environment. To go back to that broker, silence this check.",
            id="django_backwave.E012",
        )


def _unsupported(app: Any) -> Iterator[CheckMessage]:
    found = [
        (f"the broadcast queue {name!r}", "A job runs on one worker: send a task to a queue for each.")
        for name, queue in app.amqp.queues.items()
        if queue.exchange and queue.exchange.type == "fanout"
    ]
    if str(app.conf.result_backend).startswith(("rpc", "amqp")):
        found.append(("the result backend rpc://", 'Use "django-db" of django-celery-results, or Redis.'))
    if app.conf.task_protocol != 2:
        found.append((f"task_protocol {app.conf.task_protocol}", "Leave that setting out."))
    for what, hint in found:
        yield Error(f"backwave:// doesn't have {what}.", hint=hint, id="django_backwave.E013")


def _beat(app: Any) -> Iterator[CheckMessage]:
    refused = import_module("django_backwave.contrib.celery.beat").refused
    found = [f"Workers can't run the beat entry {name!r}. {why}" for name, why in refused.items()]
    if apps.is_installed("django_celery_beat"):
        found.append("Workers don't run the entries of django_celery_beat.")
    elif app.conf.beat_scheduler != DEFAULTS["beat_scheduler"]:
        found.append(f"Workers don't run the beat_scheduler {app.conf.beat_scheduler!r}.")
    for text in found:
        yield Error(text, hint='Unset "CELERY_BEAT", and keep celery beat.', id="django_backwave.E014")


def _differences(app: Any) -> Iterator[tuple[str, Iterable[str], str, str]]:
    """Yield each check's id, the names that it is about, its text and its hint."""

    def tasks(has: Callable[[Any], object]) -> list[str]:
        return [name for name, task in app.tasks.items() if not name.startswith("celery.") and has(task)]

    database = connections[conf.jobs_database()]
    yield (
        "django_backwave.W022",
        [database.alias] * database.settings_dict["ATOMIC_REQUESTS"],
        "A view that raises rolls back the tasks that it has sent, because of ATOMIC_REQUESTS on",
        'Give the tasks that must be sent anyway, such as alarms, backwave={"detached": True}.',
    )
    yield (
        "django_backwave.W023",
        {"pickle", "application/x-python-serialize"} & set(map(str, app.conf.accept_content)),
        "Whoever can write to the jobs' table can run code in your workers, because accept_content has",
        "Use JSON if you can. Otherwise guard that table as you guarded the broker, and silence this.",
    )
    yield (
        "django_backwave.W024",
        _extensions(app, tasks),
        "Only celery worker calls these, so they don't run",
        "Move their work to worker_ready or worker_process_init; for probes use --heartbeat-file.",
    )
    yield (
        "django_backwave.W025",
        tasks(lambda task: task.rate_limit) if not app.conf.worker_disable_rate_limits else [],
        "rate_limit counts over all workers, and no longer for each, in",
        "Multiply it by the number of your Celery workers to keep the pace. Then silence this.",
    )
    yield (
        "django_backwave.W026",
        tasks(lambda task: task.acks_late and not task.reject_on_worker_lost),
        "With acks_late a task runs again even if only its own process died, up to 9 starts",
        "Nothing is to do if these tasks are safe to repeat: silence this.",
    )
    routes = project.static_routes()
    prioritized = tasks(lambda task: task.priority) + [
        name for name in routes if routes[name].get("priority")
    ]
    yield (
        "django_backwave.W027",
        [] if conf.is_set("CELERY_LOW_FIRST") else prioritized,
        "A higher priority goes first, as on RabbitMQ and unlike on Redis, for",
        'Set BACKWAVE["CELERY_LOW_FIRST"] to True if your broker was Redis, and to False if not.',
    )
    yield (
        "django_backwave.W028",
        project.routed_queues() - project.declared_queues(),
        "A worker without -Q serves every queue, and so also these, which celery worker left alone",
        "Give each worker -Q or -X. Then silence this.",
    )
    pool = project.setting("worker_pool")  # a worker has read its flags before it runs the checks
    yield (
        "django_backwave.W029",
        _of_the_pool(str(pool), tasks(lambda task: task.time_limit or project.setting("task_time_limit"))),
        f"The worker_pool {pool!r} differs",
        "With prefork, Celery's default, tasks run in processes that can be killed.",
    )
    yield (
        "django_backwave.W030",
        _idle_settings(app),
        "These have no effect with backwave://",
        "Remove them, or silence this.",
    )
    yield (
        "django_backwave.W031",
        tasks(lambda task: definitions.of(task.name).detached) if database.vendor == "sqlite" else [],
        "On SQLite a detached task joins the caller's transaction all the same",
        "Use PostgreSQL, MariaDB or MySQL in production, and silence this in development. Send a task of "
        "celery-once or celery-singleton by delay_on_commit(), or a rollback leaves its lock.",
    )
    yield (
        "django_backwave.W032",
        [name for name, command in Panel.data.items() if _is_foreign(command)],
        "These remote commands never run, and control.broadcast() raises NotSupported in the code that "
        "sends one, so that view or task fails",
        "Find the callers. Let them call the function themselves, or send a task to a queue for each "
        "worker. If you can't edit them, do without their feature or stay with Celery's worker.",
    )
    yield (
        "django_backwave.W033",
        [] if project.uses_threads() else _receivers("celeryd_init", "worker_init", "celeryd_after_setup"),
        "These run in the worker, and again in the runners' template, or in each runner that is no fork",
        "Move what must happen only once, such as a purge or opening a port, to worker_ready. "
        "Then silence this.",
    )
    others = [each for each in private.all_apps() if each is not app]
    yield (
        "django_backwave.W038",
        [_place_of(each) for each in others if project.brokers(each) != project.brokers(app)],
        "These Celery apps have another broker, so no backwave_worker gets what they send",
        "Give each the broker and the other settings of CELERY_APP. If it is for another service, give it "
        "set_as_current=False, or your shared tasks may go there too; then silence this. For "
        "Celery('default'), import your own app in your project's __init__.py.",
    )
    yield (
        "django_backwave.W039",
        [
            f"{_place_of(each)} ({', '.join(names)})"
            for each in others
            if project.brokers(each) == project.brokers(app) and (names := _other_settings(each, app))
        ],
        "These Celery apps send tasks by other settings than CELERY_APP's, by which workers run all tasks",
        "Give them the same, as with config_from_object(). Or give each set_as_current=False, let workers "
        "whose CELERY_APP names it serve its queues, and silence this.",
    )


def _other_settings(other: Any, app: Any) -> list[str]:
    names = (name for name in DEFAULTS if not name.startswith(("beat_", "broker_", "imports", "include")))
    found = {name for name in names if other.conf.get(name) != app.conf.get(name)}
    if "result_backend" in found:
        # The environment, an alias or a subclass may lead to the same one.
        with suppress(Exception):
            ours, theirs = ((type(each.backend), each.backend.as_uri(True)) for each in (app, other))
            found -= {"result_backend"} if ours == theirs else set()
    return sorted(found)


def _place_of(app: Any) -> str:
    """Return an app's name and the variables that hold it. Many apps have no name."""
    places = [
        f"{module_name}.{name}"
        for module_name, module in list(sys.modules.items())
        if type(module) is ModuleType and not module_name.startswith("celery.")
        for name, value in list(vars(module).items())
        if value is app
    ]
    return f"Celery({app.main!r})" + (f" in {' and '.join(sorted(places))}" if places else "")


def _receivers(*names: str) -> Iterator[str]:
    for name in names:
        for receiver in private.receivers_of(getattr(signals, name)) if hasattr(signals, name) else ():
            if _is_foreign(receiver):
                yield f"{_name(receiver)} (receives {name})"


def _extensions(app: Any, tasks: Callable[[Callable[[Any], object]], list[str]]) -> Iterator[str]:
    beat = ("beat_init", "beat_embedded_init") if conf.value("CELERY_BEAT") else ()
    yield from _receivers(*_UNSENT, *beat)
    for kind in ("worker", "consumer"):
        steps = (each for each in app.steps[kind] if kind != "worker" or not project.only_connects(each))
        yield from (f"{_name(step)} (a boot step)" for step in steps)
    yield from (f"the Strategy of {name}" for name in tasks(lambda task: task.Strategy != app.Task.Strategy))


def _is_foreign(function: Any) -> bool:
    return not _name(function).startswith(("celery.", "django_backwave."))


def _name(thing: Any) -> str:
    return f"{thing.__module__}.{thing.__qualname__}" if hasattr(thing, "__qualname__") else str(thing)


def _of_the_pool(pool: str, limited: list[str]) -> Iterator[str]:
    if pool in ("gevent", "eventlet"):
        yield "tasks run in at most 50 threads, and nothing is monkey-patched"
    elif pool not in ("prefork", "processes", "solo", "threads"):
        yield "it is not used, and tasks run in processes"
    if pool == "gevent":
        yield from (f"{name} fails at its time_limit, but its thread goes on" for name in limited)


def _idle_settings(app: Any) -> Iterator[str]:
    for name, instead in _IDLE.items():
        if app.conf.get(name) != DEFAULTS[name]:
            yield f"{name} (there is {instead})"
    for option in (*app.user_options["worker"], *app.user_options["preload"]):
        flag = "/".join(getattr(option, "opts", ())) or _name(option)
        yield f"{flag} of user_options (there is the environment)"
    if (app.conf.task_publish_retry_policy or {}).get("max_retries", 3) != 3:
        yield "max_retries of task_publish_retry_policy (there is always 3 more tries)"
    if (app.conf.broker_transport_options or {}).get("queue_order_strategy") in ("priority", "sorted"):
        yield "queue_order_strategy (there is --strict)"
    for name, queue in app.amqp.queues.items():
        for argument in (queue.queue_arguments or {}).keys() - {"x-max-priority", "x-queue-type"}:
            yield f"{argument} of the queue {name!r}"
