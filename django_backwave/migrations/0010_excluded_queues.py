"""The queues that a worker leaves to others, so that nobody counts them as served."""

from django.db import migrations

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds a nullable column to the small table of workers; older workers leave it empty."""

    dependencies = [("django_backwave", "0009_unfinished_key_index")]

    operations = [
        migrations.AddField(
            model_name="worker",
            name="excluded_queues",
            field=django_backwave.models.fields.JSONTextField(null=True, verbose_name="excluded queues"),
        ),
    ]
