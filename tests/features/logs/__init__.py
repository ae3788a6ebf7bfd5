"""What handlers log; `tests/admin/test_logs.py` has the job's page."""
