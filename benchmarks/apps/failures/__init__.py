"""The job of `--failures`, declared for each queue.

Beside `prepare()` and `enqueue(number)`, each module has `enqueue_and_roll_back(numbers)`, and `states()`,
which returns the state of each job that the queue knows, by the job's number.
"""
