"""The heartbeat file: that it cannot be touched stops nobody."""

from __future__ import annotations

import logging

from django_backwave.worker.processes.liveness_probe import HeartbeatFile


def test_unwritable_heartbeat_file_is_logged_once_until_it_recovers(tmp_path, caplog):
    caplog.set_level(logging.INFO, logger="django_backwave")
    folder = tmp_path / "run"
    file = HeartbeatFile(folder / "alive")

    file.touch()
    file.touch()
    [message] = caplog.messages
    assert message == (
        f'action=heartbeat_file_failed path={folder}/alive error="No such file or directory": the worker '
        "continues, but its liveness probe will fail"
    )

    folder.mkdir()
    file.touch()
    assert (folder / "alive").exists()
    (folder / "alive").unlink()
    folder.rmdir()
    file.touch()
    assert len(caplog.messages) == 2
