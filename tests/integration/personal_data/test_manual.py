"""The examples on the page *Personal data* work as they are written."""

import shlex
import subprocess
import sys
from importlib import import_module
from unittest.mock import Mock

import pytest
from django.contrib.auth.tokens import default_token_generator

from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.docs.code_blocks import DOCS, code_blocks

pytestmark = pytest.mark.django_db


def example_with(text):
    [code] = [block.code for block in code_blocks(DOCS / "personal-data.md") if text in block.code]
    return code


def test_forget_deletes_only_that_users_jobs(jobs, write_module, admin_user):
    jobs.note.enqueue(admin_user)
    jobs.note.enqueue(admin_user.email)
    jobs.note.using(tags=[("user", str(admin_user.pk))]).enqueue()
    other = jobs.note.enqueue("ben@example.com")

    assert import_module(write_module(example_with("def forget"))).forget(admin_user, actor="ana") == {}
    assert str(Job.objects.get().pk) == other.id


def test_reset_link_made_in_the_handler_is_valid(write_module, admin_user, monkeypatch):
    monkeypatch.setattr(type(admin_user), "email_user", send := Mock())
    import_module(write_module(example_with("def send_reset_link"))).send_reset_link.enqueue(admin_user.pk)
    run_jobs()

    assert default_token_generator.check_token(admin_user, send.call_args.args[1].split("/")[-2])


@pytest.mark.process
def test_key_from_the_command_encrypts_the_token(write_module, settings, monkeypatch):
    _prompt, _python, *arguments = shlex.split(example_with("generate_key"))
    monkeypatch.setenv("JOB_KEYS", subprocess.check_output([sys.executable, *arguments], text=True).strip())
    settings.BACKWAVE = import_module(write_module(example_with("JOB_KEYS"))).BACKWAVE
    module = import_module(write_module(example_with("def connect")))
    module.provider = Mock()
    run_jobs()

    module.provider.log_in.assert_called_once_with(7, "tok_4eC39HqL")
    assert "tok_4eC39HqL" not in str(Job.objects.get().payload)
