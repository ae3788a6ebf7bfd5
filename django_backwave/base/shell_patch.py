"""Patches the auto-imports of ``manage.py shell``."""

from typing import Any


def patch_shell_auto_imports() -> None:
    """Let other apps' models win name clashes, such as ``Event``, in the auto-imports of ``manage.py shell``.

    This patches Django's command. Shipping a ``shell`` command would not work if an earlier app has one too.
    """
    from django.core.management.commands.shell import Command

    original = Command.get_auto_imports

    def get_auto_imports(self: Any) -> Any:
        paths = original(self)  # a later import overrides an earlier one of the same name
        return paths and sorted(paths, key=lambda path: not path.startswith("django_backwave."))

    Command.get_auto_imports = get_auto_imports  # type: ignore[method-assign]
