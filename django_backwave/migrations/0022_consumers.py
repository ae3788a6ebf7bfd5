"""Lets consumers say that they live, as workers do."""

from django.db import migrations, models

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds a table, which older processes ignore."""

    dependencies = [
        ("django_backwave", "0021_overview"),
    ]

    operations = [
        migrations.CreateModel(
            name="Consumer",
            fields=[
                (
                    "name",
                    django_backwave.models.fields.ExactCharField(
                        max_length=255, primary_key=True, serialize=False, verbose_name="name"
                    ),
                ),
                ("seen_at", django_backwave.models.fields.InstantField(verbose_name="seen at")),
                ("queues", django_backwave.models.fields.JSONTextField(verbose_name="broker queues")),
                (
                    "busy_since",
                    django_backwave.models.fields.InstantField(null=True, verbose_name="busy since"),
                ),
                ("unacked", models.PositiveIntegerField(verbose_name="unacked messages")),
            ],
            options={
                "verbose_name": "consumer",
                "verbose_name_plural": "consumers",
                "default_permissions": (),
            },
        ),
    ]
