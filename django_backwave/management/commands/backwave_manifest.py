"""``manage.py backwave_manifest``: finds code changes that would break stored jobs."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandError, CommandParser

from django_backwave.client.discovery import discover
from django_backwave.management.base import BackWaveCommand
from django_backwave.management.manifest import jobs

if TYPE_CHECKING:
    from django_backwave.management.manifest.jobs import Manifest

_WRITE_COMMAND = "manage.py backwave_manifest --write"


class Command(BackWaveCommand):
    """Prints the manifest of this code, writes it to a file, or compares it with one. Needs no database."""

    help = (
        "Print what stored jobs depend on in this code: names, schemas, signatures, queues, keys. With "
        "--check, exit with 1 if that differs from what a committed file says."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options, which are mutually exclusive."""
        add = parser.add_mutually_exclusive_group().add_argument
        add("--write", metavar="FILE", type=Path, help="Write it to this file.")
        add(
            "--check",
            metavar="FILE",
            type=Path,
            help="Compare it with this file, and exit with 1 if they differ.",
        )

    def handle(self, **options: Any) -> None:
        """Discover the jobs as a worker does; then print, write or compare."""
        try:
            discover()
        except ImportError as error:
            raise CommandError(str(error)) from error
        current = jobs.build_manifest()
        if options["write"] is not None:
            self._write(current, options["write"])
        elif options["check"] is not None:
            self._check(current, options["check"])
        else:
            self.stdout.write(jobs.dumps(current, only_ascii=not self.prints_utf8), ending="")

    def _write(self, current: Manifest, file: Path) -> None:
        try:
            file.write_text(jobs.dumps(current), encoding="utf-8", newline="\n")
        except OSError as error:
            raise CommandError(f"{file} cannot be written: {error.strerror}.") from error
        self.inform(f"Wrote {file}: {_format_job_count(current)}.")

    def _check(self, current: Manifest, file: Path) -> None:
        committed = _read_manifest(file)
        current = jobs.with_unknown_types_from(committed, current)
        if jobs.is_up_to_date(committed, current):
            self.inform(f"{file} is up to date: {_format_job_count(current)}.")
            return
        breaking_changes = jobs.find_breaking_changes(committed, current)
        for line in breaking_changes:
            self.stderr.write(line)
        if breaking_changes:
            raise CommandError(
                f"{file} lists jobs that this code breaks. "
                f"If no stored job is affected, run: {_WRITE_COMMAND} {file}"
            )
        raise CommandError(
            f"{file} is out of date, but shows no harm to stored jobs. Run: {_WRITE_COMMAND} {file}"
        )


def _read_manifest(file: Path) -> Manifest:
    try:
        saved = file.read_bytes()  # editors add a byte order mark, and PowerShell writes UTF-16
        return jobs.loads(saved.decode(json.detect_encoding(saved)))
    except OSError as error:
        raise CommandError(
            f"{file} cannot be read: {error.strerror}. To create it, run: {_WRITE_COMMAND} {file}"
        ) from error
    except ValueError as error:
        raise CommandError(
            f"{file} is not a manifest: {error}. Restore it from version control: a new one would forget "
            "what stored jobs depend on."
        ) from error


def _format_job_count(current: Manifest) -> str:
    return f"{len(current)} job{'' if len(current) == 1 else 's'}"
