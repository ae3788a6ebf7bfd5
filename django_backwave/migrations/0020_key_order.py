"""Lets a key's row say for which occurrence, and by which enqueue, its work was written."""

from django.db import migrations, models

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds three nullable columns, which older workers ignore."""

    dependencies = [
        ("django_backwave", "0019_schedule_deploys"),
    ]

    operations = [
        migrations.AddField(
            model_name="key",
            name="occurrence",
            field=django_backwave.models.fields.InstantField(null=True, verbose_name="occurrence"),
        ),
        migrations.AddField(
            model_name="key",
            name="written_at",
            field=django_backwave.models.fields.InstantField(null=True, verbose_name="written at"),
        ),
        migrations.AddField(
            model_name="key",
            name="written_by",
            field=models.UUIDField(null=True, verbose_name="written by"),
        ),
    ]
