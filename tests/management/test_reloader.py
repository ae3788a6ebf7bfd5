"""What `--reload` watches. These tests are quick, so they run on each version of Django."""

import json
import sys
from pathlib import Path

import pytest
from django.template import Context, Engine
from django.template.loaders import cached

from django_backwave.management import reloader
from django_backwave.management.reloader import disable_template_cache, modules_in, project_folders


def create_files(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    return [folder / name for name in names]


def test_modules_are_found_at_any_depth_and_in_namespace_packages(tmp_path):
    files = create_files(
        tmp_path, "a.py", "b/__init__.py", "b/management/commands/c.py", "b/management/commands/d/e.py"
    )
    create_files(tmp_path, ".#a.py", "a copy.py", "b/a.old.py")
    (tmp_path / "b" / "loop").symlink_to(tmp_path)

    assert sorted(modules_in([tmp_path, tmp_path / "b"])) == sorted(files)


@pytest.mark.parametrize(
    "names",
    [
        ["env/pyvenv.cfg", "env/bin/activate_this.py"],
        [".git/hooks/a.py"],
        ["node_modules/gyp/a.py"],
        ["uploads/a.py"],
        ["pictures/by_year/by_month/a.py"],
        ["data/a.py", "data/1.csv", "data/2.csv", "data/3.csv"],
    ],
    ids=lambda names: names[0],
)
def test_other_folders_inside_an_app_are_not_searched(tmp_path, settings, monkeypatch, names):
    monkeypatch.setattr(reloader, "MAX_FOLDER_ENTRIES", 3)
    settings.MEDIA_ROOT = tmp_path / "shop" / "uploads"
    code = create_files(tmp_path / "shop", "__init__.py", "a.py", "b.py", "c.py")
    create_files(tmp_path / "shop", *names)

    assert sorted(modules_in([tmp_path])) == code


def test_installed_code_is_not_searched(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [str(tmp_path), "/another/repository"])
    imported = [Path(pytest.__file__), Path(json.__file__), tmp_path / "shop" / "jobs.py", Path("<string>")]

    assert project_folders(imported) == {tmp_path, tmp_path / "shop"}


def test_disable_template_cache_makes_template_edits_take_effect(tmp_path, monkeypatch):
    monkeypatch.setattr(cached.Loader, "get_template", cached.Loader.get_template)  # to be put back
    engine = Engine(dirs=[tmp_path])
    (tmp_path / "mail.txt").write_text("{% extends 'base.txt' %}")
    disable_template_cache()

    for text in ("old", "new"):
        (tmp_path / "base.txt").write_text(text)
        assert engine.get_template("mail.txt").render(Context()) == text
