"""Gives the overview an entry in the admin's side bar."""

from django.db import migrations


class Migration(migrations.Migration):
    """Adds a proxy model, and so changes nothing in the database."""

    dependencies = [
        ("django_backwave", "0020_key_order"),
    ]

    operations = [
        migrations.CreateModel(
            name="Overview",
            fields=[],
            options={
                "verbose_name": "overview",
                "verbose_name_plural": "overview",
                "proxy": True,
                "default_permissions": (),
                "indexes": [],
                "constraints": [],
            },
            bases=("django_backwave.tally",),
        ),
    ]
