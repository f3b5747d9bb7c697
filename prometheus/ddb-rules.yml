# Alerts for a ddb cluster. docs/monitoring.md explains how to install them.
groups:
  - name: ddb
    rules:
      - alert: DdbDown
        expr: up{job=~"ddb.*"} == 0
        for: 1m
        annotations: {summary: "{{ $labels.instance }} is not responding. Restart it."}
      - alert: DdbNoLeader
        expr: ddb_has_leader == 0
        for: 1m
        annotations: {summary: "{{ $labels.instance }} has no leader. `ddb status` shows which nodes to start."}
      - alert: DdbNoFailureTolerated
        expr: min by (job, cluster) (ddb_failure_tolerance) == 0
        for: 5m
        annotations: {summary: "Writes will stop if another node fails. `ddb doctor` shows what is missing."}
      # increase() extrapolates, so it would report three changes as 3.2. A node's first leader is no change.
      - alert: DdbLeaderChanges
        expr: >
          max by (job, cluster) (ddb_leader_changes_total - clamp_min(min_over_time(ddb_leader_changes_total[15m]), 1))
          > 3
        annotations: {summary: "The leader keeps changing. Check the network and the load."}
      - alert: DdbSlowDisk
        expr: histogram_quantile(0.99, rate(ddb_log_fsync_seconds_bucket[5m])) > 0.1
        for: 5m
        annotations: {summary: "A slow disk on {{ $labels.instance }} is delaying writes."}
      - alert: DdbDiskFull
        expr: ddb_disk_free_bytes < 2.7e8 + 1.25 * ddb_snapshot_bytes or ddb_read_only == 1
        annotations: {summary: "The disk on {{ $labels.instance }} is nearly full. Free some space or delete keys."}
      - alert: DdbLags
        expr: ddb_staleness_seconds > 10
        for: 1m
        annotations: {summary: "{{ $labels.instance }} is falling behind. Check its network and its load."}
      - alert: DdbBug
        expr: increase(ddb_requests_total{error="internal"}[5m]) > 0
        annotations: {summary: "{{ $labels.instance }} hit a bug. See its log."}
      - alert: DdbNoBackup
        expr: >
          count by (job, cluster) (ddb_has_leader)
          unless time() - max by (job, cluster) (ddb_last_backup_timestamp_seconds) < 2 * 86400
        for: 1h
        annotations: {summary: "There has been no backup for two days."}
      - alert: DdbWarns
        expr: ddb_warnings > 0
        for: 10m
        annotations: {summary: "{{ $labels.instance }} has a warning. `ddb doctor` shows it."}
      # An isolated node would keep reporting work that finished long ago.
      - record: ddb:current
        expr: ddb_staleness_seconds < 10
      - alert: DdbItemsFailed
        expr: max by (job, cluster, queue) (ddb_queue_items{state="failed"} and on (job, instance) ddb:current) > 0
        annotations: {summary: "{{ or $labels.queue `The cluster` }} has {{ $value }} failed items. Run `ddb doctor`."}
      - alert: DdbItemsKeepFailing
        expr: max by (job, cluster, queue) (ddb_queue_failing_items and on (job, instance) ddb:current) > 0
        for: 5m
        annotations: {summary: "{{ or $labels.queue `A queue` }} has items that keep failing. Run `ddb doctor`."}
      - alert: DdbItemsWait
        expr: max by (job, cluster, queue) (ddb_queue_oldest_waiting_seconds and on (job, instance) ddb:current) > 900
        annotations: {summary: "{{ or $labels.queue `A queue` }} is over 15 minutes behind. Check its workers."}
      - alert: DdbItemRunsLong
        expr: max by (job, cluster, queue) (ddb_queue_longest_running_seconds and on (job, instance) ddb:current) > 900
        annotations: {summary: "{{ or $labels.queue `A queue` }} may have a hung worker. Run `ddb doctor`."}
      - alert: DdbJobFailed
        expr: max by (job, cluster, name) (ddb_jobs_failed and on (job, instance) ddb:current) > 0
        for: 1m
        annotations: {summary: "{{ or $labels.name `A job` }} has failed. `ddb once` shows why."}
      - alert: DdbJobOverdue
        expr: max by (job, cluster, name) (ddb_jobs_overdue and on (job, instance) ddb:current) > 0
        for: 1m
        annotations: {summary: "{{ or $labels.name `A job` }} is overdue. `ddb once` shows its last run."}
