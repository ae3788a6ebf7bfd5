"""``celery backwave``. Celery's commands load it as a plugin, and so learn of the broker without Django."""

import click


@click.command("backwave")
def command() -> None:
    """Say how to start the workers of backwave://."""
    click.echo("Start workers with: manage.py backwave_worker")
