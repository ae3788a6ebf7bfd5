"""Finds the package's commands and their options, so that tests cover each future one too."""

from argparse import SUPPRESS

from django.core.management import get_commands, load_command_class

COMMANDS = sorted(name for name, app in get_commands().items() if app.startswith("django_backwave"))


def load_command(name):
    return load_command_class(get_commands()[name], name)


def options_of(command):
    """Return the argparse actions of a command's options, without --help and --version."""
    actions = command.create_parser("", "")._actions
    return [each for each in actions if each.option_strings and each.default != SUPPRESS]


def healthy_arguments(name, job_id, folder):
    """Return arguments with which a command does its work and ends. A new command needs an entry."""
    return {
        "backwave_clear_copy": ["--noinput", "--database=default"],
        "backwave_consume": [],
        "backwave_doctor": ["--database=default"],
        "backwave_jobs": ["cancel", "--state=ready", "--noinput"],
        "backwave_manifest": [f"--write={folder / 'manifest.json'}"],
        "backwave_prune": [],
        "backwave_status": ["--max-dead=0"],
        "backwave_why": [str(job_id)],
        "backwave_worker": ["--drain", "--schedules", "--max-time=240"],
    }[name]
