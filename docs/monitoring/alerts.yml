groups:
  - name: backwave
    rules:
      - alert: JobsLate
        expr: >
          max by (job, database, queue) (backwave_queue_oldest_due_age_seconds) > 300
          or label_replace(
            max by (job, database) (backwave_messages_oldest_age_seconds), "queue", "messages", "", "") > 300
          or label_replace(
            max by (job, database) (backwave_outbox_oldest_age_seconds), "queue", "outbox", "", "") > 300
        for: 5m
        annotations:
          summary: "A job of the queue {{ $labels.queue }} has been due for {{ $value | humanizeDuration }}."

      - alert: JobsBehindLimit
        expr: max by (job, database, queue, limit) (backwave_limit_oldest_wait_seconds{cause="full"}) > 300
        for: 5m
        annotations:
          summary: "The queue {{ $labels.queue }} is {{ $value | humanizeDuration }} behind its limit {{ $labels.limit }}."

      - alert: JobsFailing
        # A tenth of a job's tries fail, or more jobs are given up than 30 minutes ago. Waits are no tries.
        expr: >
          sum by (job, database, queue, job_name) (max by (job, database, queue, job_name, outcome) (
            rate(backwave_attempts_total{outcome=~"failed|timed_out|abandoned"}[15m])))
          / sum by (job, database, queue, job_name) (max by (job, database, queue, job_name, outcome) (
            rate(backwave_attempts_total{outcome!="snoozed"}[15m]))) > 0.1
          or max by (job, database, queue) (
            delta(backwave_queue_jobs{state=~"dead_lettered|quarantined"}[30m])) > 0
        for: 5m
        annotations:
          summary: "Jobs fail in the queue {{ $labels.queue }}. {{ $labels.job_name }}"

      - alert: JobsUnserved
        expr: max by (job, database, queue) (backwave_queue_unserved) > 0
        for: 5m
        annotations:
          summary: "The queue {{ $labels.queue }} has jobs that no live worker can run."

      - alert: JobsNeedAttention
        # All rules that no other alert has, also those of later releases.
        expr: >
          max by (job, database, rule) (backwave_needs_attention{
            rule!~"late|unsent|undelivered|behind-limit|failing|unserved.*|unroutable|undeclared-limit|silent"}) > 0
        for: 15m
        annotations:
          summary: "The rule {{ $labels.rule }} has found something. The admin's overview says what."

      - alert: JobsSilent
        # Without the last two lines, all alerts would end when the database goes away.
        expr: >
          max by (job, database) (max_over_time(backwave_workers{state="silent"}[5m])) > 0
          or max by (job, database) (backwave_up) == 0
          or absent(backwave_up)
        for: 2m
        annotations:
          summary: "A worker fell silent while it held jobs, or the metrics can't be read."
