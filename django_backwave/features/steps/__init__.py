"""Steps: a handler goes on where it stopped, sleeps, and waits for events (G19). See docs/workflows.md.

- ``step_runner.py`` implements ``context.step()``, ``sleep()`` and ``receive()`` for one attempt. It replays what is
  done, and leaves the rest to ``function_runner.py`` and ``waits.py``; ``attempt_state.py`` has what the three share.
  ``marks.py`` reads and writes that attempt's marks, and ``caught_errors.py`` reports a failure that it has caught.
  ``values.py`` stores results, ``call_fingerprints.py`` compares arguments, ``compensation.py`` guards recorded failures, and
  ``deleted_arguments.py`` knows the rows that steps have deleted.
- ``events.py`` has ``send_event()``, ``event_targets.py`` finds its job, and ``add_on.py`` makes a worker's sweep
  wake the jobs that have events.
- ``store/`` has all writes. ``reads.py`` serves ``why()`` and the admin, and ``states.py`` a job's result.

The record of a step is in ``core/steps.py``, because the models need it.
"""
