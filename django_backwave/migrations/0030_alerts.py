"""The table of alerts."""

from django.db import migrations, models

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds a table, which older processes ignore."""

    dependencies = [
        ("django_backwave", "0029_logs"),
    ]

    operations = [
        migrations.CreateModel(
            name="Alert",
            fields=[
                ("id", models.SmallIntegerField(primary_key=True, serialize=False, verbose_name="id")),
                ("taken_at", django_backwave.models.fields.InstantField(null=True, verbose_name="taken at")),
                (
                    "looked_at",
                    django_backwave.models.fields.InstantField(null=True, verbose_name="looked at"),
                ),
                ("version", models.BigIntegerField(default=0, verbose_name="version")),
                (
                    "findings",
                    django_backwave.models.fields.ExactTextField(default="{}", verbose_name="findings"),
                ),
            ],
            options={
                "verbose_name": "alert",
                "verbose_name_plural": "alerts",
                "default_permissions": (),
            },
        ),
    ]
