"""Lets workers see that they disagree about a schedule's time, and that no code has a schedule any more."""

from django.db import migrations

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds three nullable columns to small tables, which older workers ignore."""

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
            model_name="worker",
            name="rules",
            field=django_backwave.models.fields.JSONTextField(null=True, verbose_name="times of schedules"),
        ),
    ]
