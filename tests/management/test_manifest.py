"""``backwave_manifest``: what stored jobs depend on, and which change of the code would strand them."""

from __future__ import annotations

import json
import subprocess
import sys
from io import StringIO
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from django_backwave import job
from django_backwave.client import registry
from django_backwave.management.manifest import jobs
from django_backwave.management.manifest.jobs import ManifestEntry, find_breaking_changes

EXAMPLE = Path(__file__).resolve().parents[2] / "example_project"
FILE = "backwave_manifest.json"


def receipt(context, order_id: int, copies: int = 1): ...


def report(*, month: str): ...


def key_of(month: str) -> str:
    return month


@pytest.fixture(autouse=True)
def register_sample_jobs(monkeypatch):
    """Register two jobs in the place of those that the tests' other modules define."""
    monkeypatch.setattr(registry._registry, "_tasks", {})
    monkeypatch.setattr("django_backwave.management.commands.backwave_manifest.discover", list)
    job(
        name="receipt",
        aliases=["shop.receipt", "old.receipt"],
        queue_name="mail",
        schema="receipt/2",
        accepts=["receipt/1", None, "receipt/1"],
        key="receipt:{order_id}",
        takes_context=True,
    )(receipt)
    job(key=key_of, name="report")(report)


def run_manifest_command(*arguments: str) -> str:
    out = StringIO()
    call_command("backwave_manifest", *arguments, stdout=out, stderr=out)
    return out.getvalue()


def failed_command_output(*arguments: str) -> tuple[list[str], str]:
    """Return the lines that a refusal prints, and its last word."""
    lines = StringIO()
    with pytest.raises(CommandError) as caught:
        call_command("backwave_manifest", *arguments, stdout=lines, stderr=lines)
    assert caught.value.returncode == 1
    return lines.getvalue().splitlines(), str(caught.value)


def manifest_entry(**changes) -> ManifestEntry:
    values = {
        "aliases": (),
        "accepts": (),
        "key": None,
        "queue": "mail",
        "schema": None,
        "signature": "(order_id)",
    }
    return ManifestEntry(**values | changes)


class TestWithoutOptions:
    def test_manifest_is_printed_as_sorted_indented_json(self):
        assert run_manifest_command() == (
            "{\n"
            '  "jobs": {\n'
            '    "receipt": {\n'
            '      "accepts": [\n'
            "        null,\n"
            '        "receipt/1"\n'
            "      ],\n"
            '      "aliases": [\n'
            '        "old.receipt",\n'
            '        "shop.receipt"\n'
            "      ],\n"
            '      "key": "receipt:{order_id}",\n'
            '      "queue": "mail",\n'
            '      "schema": "receipt/2",\n'
            '      "signature": "(order_id, copies=...)",\n'
            '      "takes": {}\n'
            "    },\n"
            '    "report": {\n'
            '      "accepts": [],\n'
            '      "aliases": [],\n'
            '      "key": "tests.management.test_manifest.key_of()",\n'
            '      "queue": "default",\n'
            '      "schema": null,\n'
            '      "signature": "(*, month)",\n'
            '      "takes": {}\n'
            "    }\n"
            "  },\n"
            '  "version": 1\n'
            "}\n"
        )

    def test_printed_manifest_round_trips_through_loads(self):
        assert jobs.loads(run_manifest_command()) == jobs.build_manifest()

    def test_import_error_during_discovery_fails_the_command(self, monkeypatch):
        def discover():
            raise ImportError("The module 'shop.jobs' failed")

        monkeypatch.setattr("django_backwave.management.commands.backwave_manifest.discover", discover)

        assert failed_command_output() == ([], "The module 'shop.jobs' failed")

    def test_write_and_check_are_mutually_exclusive(self, tmp_path):
        with pytest.raises(CommandError, match="not allowed with argument"):
            run_manifest_command("--write", str(tmp_path / FILE), "--check", str(tmp_path / FILE))


class TestFiles:
    def test_check_passes_right_after_write(self, tmp_path):
        file = tmp_path / FILE

        assert run_manifest_command("--write", str(file)) == f"Wrote {file}: 2 jobs.\n"
        assert file.read_text() == run_manifest_command()
        assert run_manifest_command("--check", str(file)) == f"{file} is up to date: 2 jobs.\n"

    def test_check_ignores_json_formatting(self, tmp_path):
        file = tmp_path / FILE
        file.write_text(json.dumps(json.loads(run_manifest_command()), sort_keys=False))

        assert "is up to date" in run_manifest_command("--check", str(file))

    def test_check_reports_a_compatible_change_as_out_of_date(self, tmp_path):
        file = tmp_path / FILE
        run_manifest_command("--write", str(file))
        job(name="further")(key_of)

        assert failed_command_output("--check", str(file)) == (
            [],
            f"{file} is out of date, but shows no harm to stored jobs. "
            f"Run: manage.py backwave_manifest --write {file}",
        )

    def test_check_prints_one_line_per_breaking_change(self, tmp_path, monkeypatch):
        file = tmp_path / FILE
        run_manifest_command("--write", str(file))
        monkeypatch.setattr(registry._registry, "_tasks", {})
        job(name="receipt", aliases=["shop.receipt"], queue_name="mail", schema="receipt/3")(receipt)

        lines, last = failed_command_output("--check", str(file))

        assert [line.partition(".")[0] for line in lines] == [
            "receipt: jobs stored with schema 'receipt/2' are no longer accepted, and would be quarantined",
            "receipt: jobs stored without a schema are no longer accepted, and would be quarantined",
            "receipt: jobs stored with schema 'receipt/1' are no longer accepted, and would be quarantined",
            "receipt: the key changes from 'receipt:{order_id}' in queue 'mail' to none",
            "old",
            "report: no job has this name or alias any more, and stored ones would be quarantined",
        ]
        assert last == (
            f"{file} lists jobs that this code breaks. If no stored job is affected, run: manage.py "
            f"backwave_manifest --write {file}"
        )

    def test_check_of_a_missing_file_suggests_write(self, tmp_path):
        file = tmp_path / FILE

        assert failed_command_output("--check", str(file)) == (
            [],
            f"{file} cannot be read: No such file or directory. To create it, run: manage.py "
            f"backwave_manifest --write {file}",
        )

    def test_write_to_a_missing_directory_fails_with_a_message(self, tmp_path):
        file = tmp_path / "nowhere" / FILE

        assert failed_command_output("--write", str(file)) == (
            [],
            f"{file} cannot be written: No such file or directory.",
        )

    @pytest.mark.parametrize(
        ("content", "reason"),
        [
            ("{", "Expecting property name enclosed in double quotes"),
            ("\udc80", "can't decode byte 0x80"),
            ("[]", 'it is not of the form {"jobs": {…}, "version": 1}'),
            ('{"jobs": {}, "version": 2}', 'it is not of the form {"jobs": {…}, "version": 1}'),
            ('{"jobs": [], "version": 1}', '"jobs" must be an object of job names'),
            ({"x": 1}, "the job 'x' must have accepts, aliases, key, queue, schema, signature"),
            ({"x": {"queue": "mail"}}, "the job 'x' must have accepts, aliases, key"),
            ({"x": {"aliases": "y"}}, "aliases of the job 'x' must be a list"),
            ({"x": {"accepts": None}}, "accepts of the job 'x' must be a list"),
            ({"x": {"queue": None}}, "values of the job 'x' must be strings"),
            ({"x": {"accepts": [1]}}, "values of the job 'x' must be strings"),
            (
                {"x": {"signature": "print()"}},
                "signature of the job 'x': 'print()' is not a signature such as '(order_id, copies=...)'",
            ),
        ],
    )
    def test_check_rejects_a_malformed_manifest(self, tmp_path, content, reason):
        file = tmp_path / FILE
        if isinstance(content, dict):
            [(name, values)] = content.items()
            whole = json.loads(jobs.dumps({name: manifest_entry()}))
            if isinstance(values, dict) and len(values) == 1 and values != {"queue": "mail"}:
                values = whole["jobs"][name] | values
            content = json.dumps(whole | {"jobs": {name: values}})
        file.write_bytes(content.encode(errors="surrogateescape"))

        lines, last = failed_command_output("--check", str(file))

        assert lines == []
        assert last.startswith(f"{file} is not a manifest: ")
        assert reason in last
        assert "Restore it from version control" in last
        assert "--write" not in last

    @pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
    def test_check_accepts_bom_utf_16_and_crlf(self, tmp_path, capsys, encoding):
        file = tmp_path / FILE
        call_command("backwave_manifest", "--write", str(file))
        file.write_text(file.read_text("utf-8"), encoding, newline="\r\n")

        call_command("backwave_manifest", "--check", str(file))

        assert "is up to date" in capsys.readouterr().out


class TestBreaches:
    @pytest.mark.parametrize(
        "after",
        [
            {"a": manifest_entry()},
            {"a": manifest_entry(), "b": manifest_entry(signature="()")},
            {"b": manifest_entry(aliases=("a",))},
            {"a": manifest_entry(signature="(order_id, copies=...)")},
            {"a": manifest_entry(schema="a/2", accepts=(None,))},
            {"a": manifest_entry(key="order:{order_id}")},
            {"a": manifest_entry(accepts=("a/2",))},
        ],
    )
    def test_compatible_changes_are_not_reported(self, after):
        assert find_breaking_changes({"a": manifest_entry()}, after) == []

    @pytest.mark.parametrize(
        ("before", "after", "line"),
        [
            (
                {},
                None,
                "a: no job has this name or alias any more, and stored ones would be quarantined. Add 'a' to "
                "the aliases of the job that takes its place.",
            ),
            (
                {"schema": "a/1"},
                {"schema": "a/2"},
                "a: jobs stored with schema 'a/1' are no longer accepted, and would be quarantined. Put "
                "'a/1' into accepts until none is left.",
            ),
            (
                {},
                {"schema": "a/2"},
                "a: jobs stored without a schema are no longer accepted, and would be quarantined. Put "
                "None into accepts until none is left.",
            ),
            (
                {"schema": "a/2", "accepts": ("a/1",)},
                {"accepts": ()},
                "a: jobs stored with schema 'a/1' are no longer accepted, and would be quarantined. Put "
                "'a/1' into accepts until none is left.",
            ),
            (
                {},
                {"signature": "(order_id, copies)"},
                "a: not every call stored for (order_id) fits (order_id, copies): missing a required "
                "argument: 'copies'. Keep the old parameters as they are, and give new ones a default.",
            ),
            (
                {"signature": "(order_id, copies=...)"},
                {"signature": "(order_id, loud=..., copies=...)"},
                "a: not every call stored for (order_id, copies=...) fits (order_id, loud=..., "
                "copies=...): positional arguments would go to another parameter. Keep the old parameters "
                "as they are, and give new ones a default.",
            ),
            (
                {},
                {"queue": "post"},
                "a: the queue changes from 'mail' to 'post'. Keep a worker on 'mail' until its stored jobs "
                "are done.",
            ),
            (
                {"key": "order:{order_id}"},
                {"key": "{order_id}"},
                "a: the key changes from 'order:{order_id}' in queue 'mail' to '{order_id}' in queue "
                "'mail'. Enqueues will not find the existing generations, so their work may be done twice.",
            ),
        ],
    )
    def test_breaking_changes_are_reported(self, before, after, line):
        told = find_breaking_changes(
            {"a": manifest_entry(**before)}, {} if after is None else {"a": manifest_entry(**before | after)}
        )

        assert told == [line]

    def test_queue_change_of_a_keyed_job_is_also_reported_as_a_key_change(self):
        before, after = manifest_entry(key="{order_id}"), manifest_entry(key="{order_id}", queue="post")

        assert [line.partition(".")[0] for line in find_breaking_changes({"a": before}, {"a": after})] == [
            "a: the queue changes from 'mail' to 'post'",
            "a: the key changes from '{order_id}' in queue 'mail' to '{order_id}' in queue 'post'",
        ]

    def test_signature_change_is_not_reported_for_a_dropped_schema(self):
        """Jobs of a schema that is gone never run: that is said, and nothing of their arguments."""
        before = manifest_entry(schema="a/1")
        after = manifest_entry(schema="a/2", signature="(other)")

        [line] = find_breaking_changes({"a": before}, {"a": after})

        assert "schema 'a/1'" in line

    def test_dropped_alias_is_a_breaking_change(self):
        before = manifest_entry(aliases=("b", "c"))

        lines = find_breaking_changes({"a": before}, {"new": manifest_entry(aliases=("a", "c"))})

        assert [line.partition(":")[0] for line in lines] == ["b"]

    def test_alias_that_became_its_own_job_is_compared_with_that_job(self):
        before = manifest_entry(aliases=("b",))

        [line] = find_breaking_changes(
            {"a": before}, {"a": manifest_entry(), "b": manifest_entry(signature="()")}
        )

        assert line.startswith("b: not every call stored for (order_id) fits ()")


@pytest.mark.slow
def test_the_example_has_a_manifest_that_is_up_to_date():
    """As its continuous integration would find out: system checks run, and no database is asked."""
    done = subprocess.run(
        [sys.executable, "manage.py", "backwave_manifest", "--check", FILE],
        cwd=EXAMPLE,
        env={"PYTHONPATH": str(EXAMPLE.parent), "DATABASE_URL": "postgres://nobody@127.0.0.1:1/nothing"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == f"{FILE} is up to date: 16 jobs.\n"
