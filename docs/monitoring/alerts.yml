# The thresholds are in the setting BACKWAVE["THRESHOLDS"]. "for" only lets a deploy pass.
groups:
  - name: backwave
    rules:
      - alert: JobsLate
        expr: max by (job, database, queue) (backwave_problems{rule=~"late|unsent|undelivered"}) > 0
        for: 1m
        annotations:
          summary: "The queue {{ $labels.queue }} stands still, or a job of it has waited too long."

      - alert: JobsBehindLimit
        expr: max by (job, database, queue) (backwave_problems{rule="behind-limit"}) > 0
        for: 1m
        annotations:
          summary: "Jobs of the queue {{ $labels.queue }} have waited too long for a full limit."

      - alert: JobsFailing
        expr: max by (job, database, queue) (backwave_problems{rule=~"given-up|failing"}) > 0
        for: 1m
        annotations:
          summary: "Jobs have failed permanently, or keep failing. {{ $labels.queue }}"

      - alert: JobsUnserved
        expr: >
          max by (job, database, queue) (
            backwave_problems{rule=~"no-worker|unserved.*|unroutable|undeclared-limit"}) > 0
        for: 1m
        annotations:
          summary: "No worker is alive, or none can run the jobs of a queue. {{ $labels.queue }}"

      - alert: JobsNeedAttention
        # All rules that no other alert has, also those of later releases.
        expr: >
          max by (job, database, rule, queue) (backwave_problems{
            rule!~"late|unsent|undelivered|behind-limit|given-up|failing|no-worker|unserved.*|unroutable|undeclared-limit|silent"}) > 0
        for: 1m
        annotations:
          summary: "The rule {{ $labels.rule }} has found something. The admin's overview says what."

      - alert: JobsSilent
        # Without the last two lines, all alerts would end when the database goes away.
        expr: >
          max by (job, database) (backwave_problems{rule="silent"}) > 0
          or max by (job, database) (backwave_up) == 0
          or absent(backwave_up)
        for: 1m
        annotations:
          summary: "A worker fell silent while it held jobs, or the metrics can't be read."
