"""What each process that runs handlers sets up and maintains: a worker, a consumer, and in part a runner."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from django_backwave import system
from django_backwave.worker.database import keepalives, safeguards, slot_connections
from django_backwave.worker.database.connections import install_fork_hooks
from django_backwave.worker.leftovers import ended_threads
from django_backwave.worker.processes.crash_stacks import printing_crash_stacks
from django_backwave.worker.processes.signals import StopSignals, handling_stop_signals
from django_backwave.worker.processes.stack_requests import answering_stack_requests
from django_backwave.worker.reporting.mail_sender import MailSender


@contextmanager
def running_handlers(
    stop_signals: StopSignals, mails: MailSender, *, log_running: Callable[[], None]
) -> Iterator[None]:
    """Guard the sessions, and within the block handle signals, crashes and log handlers' mails.

    ``log_running`` answers SIGUSR1.
    """
    install_session_hooks()
    with (
        handling_stop_signals(stop_signals),
        answering_stack_requests(log_running),
        printing_crash_stacks(),
        mails.taking_mails(),
    ):
        system.enlarge_signal_stack()
        yield


def install_session_hooks() -> None:
    """Keep this process's sessions from outliving a crash, a fork or the thread that has opened them."""
    install_fork_hooks()
    safeguards.install()
    ended_threads.install()


def close_unusable_sessions() -> None:
    """Close the sessions whose server is silent, that have long been idle, or whose thread has ended."""
    keepalives.shut_down_unresponsive_sockets()
    slot_connections.close_idle()
    ended_threads.collect_connections()
