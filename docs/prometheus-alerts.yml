# Alert rules for Tenure. monitoring.md says what to do when one fires.
groups:
  # Copy these rules for each election and each job, with your names and periods. Delete those that
  # you do not need, because NoLeader and JobOverdue fire if their metric is missing.
  - name: tenure-leaders-and-jobs
    rules:
      - alert: NoLeader
        expr: absent(tenure_lock_active{tenure_lock_name="scheduler"} > 0)
        for: 2m
        labels: { tenure_lock_name: scheduler }
        annotations:
          summary: The election has no leader

      # Only services have the label tenure_store, so the script for node_exporter does not count.
      - alert: TwoLeaders
        expr: sum by (tenure_lock_name) (tenure_lock_active{tenure_lock_name="scheduler", tenure_store!=""}) > 1
        for: 2m
        annotations:
          summary: "{{ $labels.tenure_lock_name }} has {{ $value }} leaders"

      - alert: LeaderFlaps
        expr: >
          sum by (tenure_lock_name) (
            increase(tenure_lock_hold_duration_seconds_count{tenure_lock_name="scheduler"}[15m])
          ) > 5
        annotations:
          summary: "The leader of {{ $labels.tenure_lock_name }} keeps changing"

      # For a daily job. The range bridges a restart, after which the metric can be missing.
      - alert: JobOverdue
        expr: >
          absent(
            time() - max_over_time(tenure_once_last_success_timestamp_seconds{tenure_lock_name="nightly-report"}[26h])
            < 26 * 3600
          )
        for: 5m
        labels: { tenure_lock_name: nightly-report }
        annotations:
          summary: The job has not succeeded in time

  # These rules need no change. A series appears only at its first event, which `increase` cannot
  # see. So the part after `or` finds the series that have appeared in the last ten minutes.
  - name: tenure
    rules:
      - alert: LockLost
        expr: >
          sum by (tenure_lock_name, tenure_lock_loss_cause) (increase(tenure_lock_losses_total[10m])) > 0
          or
          sum by (tenure_lock_name, tenure_lock_loss_cause) (max_over_time((
            tenure_lock_losses_total unless last_over_time(tenure_lock_losses_total[3m] offset 1m)
          )[10m:30s])) > 0
        annotations:
          summary: "Work under {{ $labels.tenure_lock_name }} has lost its lock: {{ $labels.tenure_lock_loss_cause }}"

      - alert: OnceHasNoResult
        expr: >
          sum by (tenure_lock_name) (increase(tenure_once_calls_total{tenure_once_outcome="no_result"}[10m])) > 0
          or
          sum by (tenure_lock_name) (max_over_time((
            tenure_once_calls_total{tenure_once_outcome="no_result"}
            unless last_over_time(tenure_once_calls_total[3m] offset 1m)
          )[10m:30s])) > 0
        annotations:
          summary: "Work under {{ $labels.tenure_lock_name }} has begun, has no result, and will not run again"

      - alert: LockWaitsTimeOut
        expr: >
          sum by (tenure_lock_name) (
            increase(tenure_lock_acquire_duration_seconds_count{tenure_lock_outcome="timed_out"}[10m])
          ) > 5
          or
          sum by (tenure_lock_name) (max_over_time((
            tenure_lock_acquire_duration_seconds_count{tenure_lock_outcome="timed_out"}
            unless last_over_time(tenure_lock_acquire_duration_seconds_count[3m] offset 1m)
          )[10m:30s])) > 5
        annotations:
          summary: "Waits for {{ $labels.tenure_lock_name }} time out"

      # A client that drains refuses requests with the type `closed`, in every deploy.
      - alert: LockRequestsFail
        expr: >
          sum by (tenure_store, error_type) (
            increase(tenure_lock_acquire_duration_seconds_count{tenure_lock_outcome="failed", error_type!="closed"}[10m])
          ) > 5
          or
          sum by (tenure_store, error_type) (max_over_time((
            tenure_lock_acquire_duration_seconds_count{tenure_lock_outcome="failed", error_type!="closed"}
            unless last_over_time(tenure_lock_acquire_duration_seconds_count[3m] offset 1m)
          )[10m:30s])) > 5
        annotations:
          summary: "Requests for locks on {{ $labels.tenure_store }} fail: {{ $labels.error_type }}"

      - alert: LockStoreUnreachable
        expr: tenure_connections == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} has no connection to {{ $labels.tenure_store }}"

      - alert: LockRenewalsLate
        expr: sum by (tenure_store) (increase(tenure_lock_late_renewals_total[15m])) > 5
        annotations:
          summary: "Renewals on {{ $labels.tenure_store }} are late, so locks may soon be lost"

      - alert: RuntimeStalled
        expr: rate(tenure_stalled_seconds_total[3m]) > 0.5
        for: 5m
        annotations:
          summary: "The runtime of {{ $labels.instance }} is stuck, and keeps its locks on {{ $labels.tenure_store }}"
