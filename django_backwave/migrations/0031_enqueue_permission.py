"""The permission to enqueue a job in the admin."""

from django.db import migrations


class Migration(migrations.Migration):
    """Changes no table: permissions are rows, which Django makes after it migrated."""

    dependencies = [
        ("django_backwave", "0030_alerts"),
    ]

    operations = [
        migrations.AlterModelOptions(
            name="job",
            options={
                "default_permissions": ("view",),
                "permissions": (
                    ("view_payload", "Can view payload, output and errors of jobs"),
                    ("cancel_job", "Can cancel jobs"),
                    ("requeue_job", "Can requeue jobs"),
                    ("operate_job", "Can reschedule and change jobs, and pause queues and job names"),
                    ("enqueue_job", "Can enqueue any job with any arguments"),
                ),
                "verbose_name": "job",
                "verbose_name_plural": "jobs",
            },
        ),
    ]
