"""The plugin command ``celery backwave``.

Loading the plugin imports this package, which registers the transport ``backwave://``. So Celery's command
line knows the transport even before Django is set up.
"""

import click


@click.command("backwave")
def command() -> None:
    """Say how to start the workers of backwave://."""
    click.echo("Start workers with: manage.py backwave_worker")
