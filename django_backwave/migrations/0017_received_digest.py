"""Remembers what a received message held, so that a false copy can be told from a true one."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """Adds a nullable column, which older workers ignore."""

    dependencies = [
        ("django_backwave", "0016_bridge"),
    ]

    operations = [
        migrations.AddField(
            model_name="received",
            name="digest",
            field=models.BigIntegerField(null=True, verbose_name="digest"),
        ),
    ]
