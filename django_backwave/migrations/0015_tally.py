"""The table of the tally."""

from django.db import migrations, models

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds a table, which older workers ignore."""

    dependencies = [
        ("django_backwave", "0014_limits"),
    ]

    operations = [
        migrations.CreateModel(
            name="Tally",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False, verbose_name="id")),
                ("span", models.SmallIntegerField(verbose_name="span")),
                ("minute", models.IntegerField(default=0, verbose_name="minute since 1970")),
                ("name", django_backwave.models.fields.ExactCharField(max_length=255, verbose_name="name")),
                ("queue", django_backwave.models.fields.ExactCharField(max_length=100, verbose_name="queue")),
                ("outcome", models.CharField(max_length=12, verbose_name="outcome")),
                (
                    "error",
                    django_backwave.models.fields.ExactCharField(max_length=255, verbose_name="error class"),
                ),
                ("bucket", models.SmallIntegerField(default=0, verbose_name="bucket")),
                ("count", models.BigIntegerField(default=0, verbose_name="attempts")),
                ("seconds", models.FloatField(default=0, verbose_name="run time (s)")),
                ("waited", models.FloatField(default=0, verbose_name="wait (s)")),
            ],
            options={
                "verbose_name": "tally",
                "verbose_name_plural": "tallies",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["span", "minute"], name="backwave_tally_time"),
                    models.Index(fields=["error", "name"], name="backwave_tally_error"),
                ],
            },
        ),
    ]
