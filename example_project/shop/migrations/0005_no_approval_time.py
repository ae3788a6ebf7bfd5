from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [
        ("shop", "0004_large_orders"),
    ]

    operations = [
        migrations.RemoveField(model_name="order", name="approval_sent_at"),
    ]
