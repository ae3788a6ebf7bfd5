from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0003_messages"),
    ]

    operations = [
        migrations.AddField(
            model_name="order",
            name="process_job",
            field=models.UUIDField(editable=False, null=True),
        ),
        migrations.AddField(
            model_name="order",
            name="approval_sent_at",
            field=models.DateTimeField(editable=False, null=True),
        ),
    ]
