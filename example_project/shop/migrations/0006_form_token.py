from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0005_no_approval_time"),
    ]

    operations = [
        migrations.AddField(
            model_name="order",
            name="form_token",
            field=models.UUIDField(editable=False, null=True, unique=True),
        ),
    ]
