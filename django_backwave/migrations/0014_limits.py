"""The tables of limits and places."""

from django.db import migrations, models

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds two tables and a nullable column, which older workers ignore."""

    dependencies = [
        ("django_backwave", "0013_latch_indexes"),
    ]

    operations = [
        migrations.CreateModel(
            name="Limit",
            fields=[
                (
                    "key",
                    django_backwave.models.fields.ExactCharField(
                        max_length=255, primary_key=True, serialize=False, verbose_name="key"
                    ),
                ),
                ("each", models.BooleanField(default=False, verbose_name="for each")),
                ("at_once", models.PositiveIntegerField(null=True, verbose_name="at once")),
                ("starts", models.PositiveIntegerField(null=True, verbose_name="starts")),
                ("per", models.FloatField(null=True, verbose_name="per (s)")),
                ("set_at_once", models.PositiveIntegerField(null=True, verbose_name="at once, as set")),
                ("set_starts", models.PositiveIntegerField(null=True, verbose_name="starts, as set")),
                ("set_per", models.FloatField(null=True, verbose_name="per (s), as set")),
                (
                    "set_by",
                    django_backwave.models.fields.ExactCharField(
                        default="", max_length=255, verbose_name="set by"
                    ),
                ),
                ("spent", models.FloatField(default=0.0, verbose_name="spent")),
                ("spent_at", django_backwave.models.fields.InstantField(verbose_name="spent at")),
                ("takes", models.BigIntegerField(default=0, verbose_name="takes")),
                (
                    "closed_until",
                    django_backwave.models.fields.InstantField(null=True, verbose_name="closed until"),
                ),
            ],
            options={
                "verbose_name": "limit",
                "verbose_name_plural": "limits",
                "default_permissions": ("view",),
            },
        ),
        migrations.AddField(
            model_name="worker",
            name="limits",
            field=django_backwave.models.fields.JSONTextField(null=True, verbose_name="limits"),
        ),
        migrations.CreateModel(
            name="Place",
            fields=[
                (
                    "id",
                    django_backwave.models.fields.ExactCharField(
                        max_length=255, primary_key=True, serialize=False, verbose_name="id"
                    ),
                ),
                ("gate", django_backwave.models.fields.ExactCharField(max_length=255, verbose_name="gate")),
                ("number", models.PositiveIntegerField(verbose_name="number")),
                ("job_id", models.UUIDField(null=True, verbose_name="job")),
                ("attempt", models.PositiveIntegerField(default=0, verbose_name="attempt")),
                ("fence", models.BigIntegerField(verbose_name="fencing number")),
            ],
            options={
                "verbose_name": "place",
                "verbose_name_plural": "places",
                "default_permissions": (),
                "indexes": [models.Index(fields=["gate"], name="backwave_place_gate")],
            },
        ),
    ]
