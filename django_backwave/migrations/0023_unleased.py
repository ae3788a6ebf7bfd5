"""Lets a worker say which of its handlers keep a slot without a lease."""

from django.db import migrations

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds a nullable column, which older processes ignore."""

    dependencies = [
        ("django_backwave", "0022_consumers"),
    ]

    operations = [
        migrations.AddField(
            model_name="worker",
            name="unleased",
            field=django_backwave.models.fields.JSONTextField(
                null=True, verbose_name="handlers without a lease"
            ),
        ),
    ]
