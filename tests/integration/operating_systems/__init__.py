"""Real workers in a small project, used as a developer does, on whichever system runs these tests.

`pytest tests/integration/operating_systems` runs them, with the `pytest.ini` of this folder; a plain
`pytest` leaves them out. `make test-windows` runs them under Wine, with the Windows build of
Python. It needs Wine, and micromamba to install that Python; its first run puts 1 GB into `.venv/wine`. `make
check` also runs the type checker with Windows as its platform.

Wine says nothing about:

- NTFS locks, virus scanners and synced folders, which matter for SQLite;
- Windows' own TCP: resets, keep-alives and firewall prompts;
- Ctrl-Break in a real console, closing the window, Windows services, and sleep mode;
- Python from the Microsoft Store, other tools' launchers, and the process groups (Windows' "job objects") in
  which an IDE or a CI host runs a worker;
- speed, and the resolution of timers.
"""
