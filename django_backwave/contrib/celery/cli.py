"""The command ``celery backwave``. When Celery loads this plugin, it learns of the broker without Django."""

import click


@click.command("backwave")
def command() -> None:
    """Say how to start the workers of backwave://."""
    click.echo("Start workers with: manage.py backwave_worker")
