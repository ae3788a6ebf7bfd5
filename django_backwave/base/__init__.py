"""Small modules that the models and every layer above them may use.

- ``ids.py`` generates job ids, ``timestamps.py`` converts datetimes, and ``durations.py`` formats durations.
- ``secret.py`` has ``Secret``, ``encryption.py`` encrypts it, and ``masking.py`` hides it in errors and logs.
- ``extras.py`` refuses a library that is older than its extra requires.
- ``reprs.py`` shortens a value for a message.
- ``internal_signals.py`` has the private signals for ``contrib``.
- ``task_receivers.py`` checks whether Django's task signals have receivers.
- ``task_types.py`` has the types of any task, result and context.
- ``shell_patch.py`` patches the auto-imports of ``manage.py shell``.
- ``admin_emails.py`` reads the ``ADMINS`` setting for alerts and their system check.
- ``tenants.py`` returns and activates the current tenant, and ``tenant_schemas.py`` carries a schema of
  django-tenants from one thread to another. ``tenant_apps.py`` reads that package's settings.
- ``views.py`` keeps ``ATOMIC_REQUESTS`` away from a view.
"""
