"""The tables of the bridge to RabbitMQ."""

from django.db import migrations, models

import django_backwave.models.fields


class Migration(migrations.Migration):
    """Adds two tables and a nullable column, which older workers ignore."""

    dependencies = [
        ("django_backwave", "0015_tally"),
    ]

    operations = [
        migrations.AddField(
            model_name="worker",
            name="link_away_since",
            field=django_backwave.models.fields.InstantField(
                null=True, verbose_name="without RabbitMQ since"
            ),
        ),
        migrations.CreateModel(
            name="Outgoing",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False, verbose_name="number")),
                (
                    "sequence",
                    django_backwave.models.fields.ExactCharField(max_length=200, verbose_name="sequence"),
                ),
                ("message", django_backwave.models.fields.JSONTextField(verbose_name="message")),
                ("created_at", django_backwave.models.fields.InstantField(verbose_name="published at")),
                ("refusal", django_backwave.models.fields.ExactTextField(default="", verbose_name="refusal")),
            ],
            options={
                "verbose_name": "message in a sequence",
                "verbose_name_plural": "messages in sequences",
                "default_permissions": ("view", "delete"),
                "indexes": [models.Index(fields=["sequence", "id"], name="backwave_outgoing_sequence")],
            },
        ),
        migrations.CreateModel(
            name="Received",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False, verbose_name="id")),
                ("received_at", django_backwave.models.fields.InstantField(verbose_name="received at")),
            ],
            options={
                "verbose_name": "received message",
                "verbose_name_plural": "received messages",
                "default_permissions": (),
                "indexes": [models.Index(fields=["received_at"], name="backwave_received_at")],
            },
        ),
    ]
