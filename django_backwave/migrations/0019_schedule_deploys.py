"""Lets workers see that they disagree about a schedule's time, and what has become of one."""

from django.db import migrations

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds four nullable columns to small tables, which older workers ignore."""

    dependencies = [
        ("django_backwave", "0018_limit_turns"),
    ]

    operations = [
        migrations.AddField(
            model_name="schedule",
            name="disputed_since",
            field=django_backwave.models.fields.InstantField(null=True, verbose_name="disputed since"),
        ),
        migrations.AddField(
            model_name="schedule",
            name="retired_at",
            field=django_backwave.models.fields.InstantField(null=True, verbose_name="retired at"),
        ),
        migrations.AddField(
            model_name="schedule",
            name="moved_to",
            field=django_backwave.models.fields.ExactCharField(
                max_length=210, null=True, verbose_name="moved to"
            ),
        ),
        migrations.AddField(
            model_name="worker",
            name="rules",
            field=django_backwave.models.fields.JSONTextField(null=True, verbose_name="times of schedules"),
        ),
    ]
