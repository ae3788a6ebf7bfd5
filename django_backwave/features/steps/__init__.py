"""Steps: a handler goes on where it stopped, sleeps, and waits for events (G19). docs/steps.md is the manual.

- ``run.py`` implements ``context.step()``, ``sleep()`` and ``receive()`` for one attempt.
  ``marks.py`` reads and writes that attempt's marks, and ``caught.py`` reports a failure that it has caught.
- ``events.py`` has ``send_event()``, and ``add_on.py`` makes a worker's sweep wake the jobs that have events.
- ``store/`` has all writes, and ``reads.py`` serves ``why()`` and the admin.

The record of a step is in ``core/steps.py``, because the models need it.
"""
