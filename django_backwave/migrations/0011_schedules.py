"""The table of schedules, and what actions and workers note about them."""

from django.db import migrations, models

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds a table and nullable columns, which older workers ignore."""

    dependencies = [
        ("django_backwave", "0010_excluded_queues"),
    ]

    operations = [
        migrations.CreateModel(
            name="Schedule",
            fields=[
                (
                    "id",
                    django_backwave.models.fields.ExactCharField(
                        max_length=210, primary_key=True, serialize=False, verbose_name="id"
                    ),
                ),
                ("rule", django_backwave.models.fields.ExactTextField(verbose_name="rule")),
                ("since", django_backwave.models.fields.InstantField(verbose_name="since")),
                (
                    "override",
                    django_backwave.models.fields.ExactTextField(null=True, verbose_name="override"),
                ),
                ("done_until", django_backwave.models.fields.InstantField(verbose_name="done until")),
                (
                    "next_at",
                    django_backwave.models.fields.InstantField(db_index=True, verbose_name="next at"),
                ),
                ("last_at", django_backwave.models.fields.InstantField(null=True, verbose_name="last at")),
                ("job_id", models.UUIDField(null=True, verbose_name="job")),
                (
                    "rewound_from",
                    django_backwave.models.fields.InstantField(null=True, verbose_name="rewound from"),
                ),
                (
                    "failed_at",
                    django_backwave.models.fields.InstantField(
                        db_index=True, null=True, verbose_name="failed at"
                    ),
                ),
                ("error", django_backwave.models.fields.ExactTextField(null=True, verbose_name="error")),
                (
                    "paused_at",
                    django_backwave.models.fields.InstantField(null=True, verbose_name="paused at"),
                ),
                (
                    "paused_by",
                    django_backwave.models.fields.ExactCharField(
                        db_default="", default="", max_length=255, verbose_name="paused by"
                    ),
                ),
                (
                    "changed_at",
                    django_backwave.models.fields.InstantField(null=True, verbose_name="changed at"),
                ),
                (
                    "changed_by",
                    django_backwave.models.fields.ExactCharField(
                        db_default="", default="", max_length=255, verbose_name="changed by"
                    ),
                ),
                (
                    "job_name",
                    django_backwave.models.fields.ExactCharField(
                        max_length=255, null=True, verbose_name="job name"
                    ),
                ),
                ("call", django_backwave.models.fields.ExactTextField(null=True, verbose_name="call")),
                ("overlap", models.BooleanField(db_default=False, default=False, verbose_name="overlap")),
                (
                    "catch_up",
                    models.PositiveSmallIntegerField(db_default=1, default=1, verbose_name="catch up"),
                ),
            ],
            options={
                "verbose_name": "schedule",
                "verbose_name_plural": "schedules",
                "permissions": (
                    ("store_schedule", "Can store schedules, and so run any job with any arguments"),
                ),
                "default_permissions": ("view",),
            },
        ),
        migrations.AddField(
            model_name="action",
            name="detail",
            field=django_backwave.models.fields.ExactTextField(null=True, verbose_name="detail"),
        ),
        migrations.AddField(
            model_name="action",
            name="schedule",
            field=django_backwave.models.fields.ExactCharField(
                max_length=210, null=True, verbose_name="schedule"
            ),
        ),
        migrations.AddField(
            model_name="worker",
            name="schedules",
            field=django_backwave.models.fields.JSONTextField(null=True, verbose_name="schedules"),
        ),
    ]
