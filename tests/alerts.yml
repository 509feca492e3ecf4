# Tests of the alert rules, for `promtool test rules`. `cargo xtask verify recipes` runs them.
# Each check names all alerts that fire.
rule_files: [../docs/prometheus-alerts.yml]
evaluation_interval: 1m

tests:
  - name: a healthy service
    interval: 1m
    input_series:
      - &leader
        series: tenure_lock_active{instance="a", tenure_lock_name="scheduler"}
        values: 1x60
      - &job
        series: tenure_once_last_success_timestamp_seconds{instance="a", tenure_lock_name="nightly-report"}
        values: 0x60
      - series: tenure_lock_acquire_duration_seconds_count{instance="a", tenure_lock_outcome="held"}
        values: 0+100x60
      - series: tenure_connections{instance="a"}
        values: 1x60
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 1h
        exp_samples: []

  - name: a healthy deploy, in which the old replica drains
    interval: 1m
    input_series:
      - series: tenure_lock_active{instance="a", tenure_lock_name="scheduler"}
        values: 1x19 0 0 stale
      - series: tenure_lock_active{instance="b", tenure_lock_name="scheduler"}
        values: _x21 1x40
      - series: tenure_lock_hold_duration_seconds_count{instance="a", tenure_lock_name="scheduler", tenure_lock_outcome="released"}
        values: _x20 1 1 stale
      - series: tenure_once_last_success_timestamp_seconds{instance="a", tenure_lock_name="nightly-report"}
        values: 0x21 stale
      - series: tenure_lock_acquire_duration_seconds_count{instance="a", tenure_lock_outcome="failed", error_type="closed"}
        values: _x20 40 90 stale
      - series: tenure_connections{instance="a"}
        values: 1x20 0 stale
      - series: tenure_connections{instance="b"}
        values: _x20 0 1x40
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 1h
        exp_samples: []

  - name: a job that has never succeeded
    interval: 1m
    input_series:
      - *leader
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="JobOverdue"}', value: 1 }]

  - name: a job fails after a success 25.5 hours before the start, and the service restarts
    interval: 1m
    input_series:
      - *leader
      - series: tenure_once_last_success_timestamp_seconds{instance="a", tenure_lock_name="nightly-report"}
        values: '-91800x40 stale'
    promql_expr_test:
      - expr: *firing
        eval_time: 29m
        exp_samples: []
      - expr: *firing
        eval_time: 38m
        exp_samples: [{ labels: '{alertname="JobOverdue"}', value: 1 }]
      - expr: *firing
        eval_time: 60m
        exp_samples: [{ labels: '{alertname="JobOverdue"}', value: 1 }]

  - name: the leader's work has returned everywhere
    interval: 1m
    input_series:
      - *job
      - series: tenure_lock_active{instance="a", tenure_lock_name="scheduler"}
        values: 1x10 0x50
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="NoLeader"}', value: 1 }]

  - name: the store refuses writes
    interval: 1m
    input_series:
      - *job
      - series: tenure_lock_active{instance="a", tenure_lock_name="scheduler"}
        values: 1x10 0x50
      - series: tenure_lock_losses_total{instance="a", tenure_lock_loss_cause="expired"}
        values: _x11 1x50
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples: [{ labels: '{alertname="LockLost"}', value: 1 }]
      - expr: *firing
        eval_time: 60m
        exp_samples: [{ labels: '{alertname="NoLeader"}', value: 1 }]

  - name: staging shares the store, and leads
    interval: 1m
    input_series:
      - *job
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="NoLeader"}', value: 1 }]

  - name: the leader flaps through pauses
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_lock_hold_duration_seconds_count{instance="a", tenure_lock_name="scheduler", tenure_lock_outcome="lost"}
        values: _x10 1+1x50
      - series: tenure_lock_losses_total{instance="a", tenure_lock_loss_cause="expired"}
        values: _x10 1+1x50
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="LeaderFlaps"}', value: 1 }, { labels: '{alertname="LockLost"}', value: 1 }]

  - name: the leader flaps, because its work returns
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_lock_hold_duration_seconds_count{instance="a", tenure_lock_name="scheduler", tenure_lock_outcome="released"}
        values: _x10 1+2x50
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="LeaderFlaps"}', value: 1 }]

  - name: a task hangs with its lock
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_lock_acquire_duration_seconds_count{instance="a", tenure_lock_outcome="timed_out"}
        values: _x10 1+1x50
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples: []
      - expr: *firing
        eval_time: 18m
        exp_samples: [{ labels: '{alertname="LockWaitsTimeOut"}', value: 1 }]

  - name: a burst of contention
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_lock_acquire_duration_seconds_count{instance="a", tenure_lock_outcome="timed_out"}
        values: _x10 30x50
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples: [{ labels: '{alertname="LockWaitsTimeOut"}', value: 1 }]
      - expr: *firing
        eval_time: 25m
        exp_samples: []

  - name: an outage between two scrapes
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_lock_acquire_duration_seconds_count{instance="a", tenure_lock_outcome="failed", error_type="unavailable"}
        values: _x10 50x50
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples: [{ labels: '{alertname="LockRequestsFail"}', value: 1 }]
      - expr: *firing
        eval_time: 25m
        exp_samples: []

  - name: a long outage
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_connections{instance="a"}
        values: 1x10 0x50
      - series: tenure_lock_acquire_duration_seconds_count{instance="a", tenure_lock_outcome="failed", error_type="unavailable"}
        values: _x11 1+5x50
    promql_expr_test:
      - expr: *firing
        eval_time: 40m
        exp_samples: [{ labels: '{alertname="LockRequestsFail"}', value: 1 }, { labels: '{alertname="LockStoreUnreachable"}', value: 1 }]

  - name: a loss, a failed scrape, a restart and another loss
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_lock_losses_total{instance="a", tenure_lock_loss_cause="expired"}
        values: _x5 1x19 stale 1x13 stale _x4 1x15
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="LockLost"}', value: 1 }]
      - expr: *firing
        eval_time: 27m
        exp_samples: []
      - expr: *firing
        eval_time: 35m
        exp_samples: []
      - expr: *firing
        eval_time: 46m
        exp_samples: [{ labels: '{alertname="LockLost"}', value: 1 }]

  - name: a second loss, long after the first
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_lock_losses_total{instance="a", tenure_lock_loss_cause="expired"}
        values: 1x30 2x10
    promql_expr_test:
      - expr: *firing
        eval_time: 32m
        exp_samples: [{ labels: '{alertname="LockLost"}', value: 1 }]

  - name: a slow store
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_lock_late_renewals_total{instance="a"}
        values: _x10 1+2x50
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="LockRenewalsLate"}', value: 1 }]

  - name: a runtime is blocked for two minutes, and later hangs
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_stalled_seconds_total{instance="a"}
        values: _x9 1 60 120x18 180+60x30
    promql_expr_test:
      - expr: *firing
        eval_time: 13m
        exp_samples: []
      - expr: *firing
        eval_time: 17m
        exp_samples: []
      - expr: *firing
        eval_time: 40m
        exp_samples: [{ labels: '{alertname="RuntimeStalled"}', value: 1 }]

  - name: two replicas lead on different stores; the script's series does not count
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_lock_active{instance="b", tenure_lock_name="scheduler", tenure_store="redis"}
        values: 1x60
      - series: tenure_lock_active{instance="c", tenure_lock_name="scheduler", tenure_store="postgres"}
        values: _x10 1x50
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples: []
      - expr: *firing
        eval_time: 13m
        exp_samples: [{ labels: '{alertname="TwoLeaders"}', value: 1 }]

  - name: one retry of an interrupted payment
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_once_calls_total{instance="a", tenure_once_outcome="no_result"}
        values: _x10 1x50
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="OnceHasNoResult"}', value: 1 }]
      - expr: *firing
        eval_time: 30m
        exp_samples: []

  - name: another interrupted payment, long after the first
    interval: 1m
    input_series:
      - *leader
      - *job
      - series: tenure_once_calls_total{instance="a", tenure_once_outcome="no_result"}
        values: 1x30 2x10
    promql_expr_test:
      - expr: *firing
        eval_time: 32m
        exp_samples: [{ labels: '{alertname="OnceHasNoResult"}', value: 1 }]

  - name: scrapes overlap at a change of leader, while payments run and are replayed
    interval: 1m
    input_series:
      - *job
      - series: tenure_lock_active{instance="a", tenure_lock_name="scheduler", tenure_store="redis"}
        values: 1x20 0x40
      - series: tenure_lock_active{instance="b", tenure_lock_name="scheduler", tenure_store="redis"}
        values: _x20 1x40
      - series: tenure_lock_active{instance="a", tenure_lock_name="payment", tenure_store="redis"}
        values: 3x60
      - series: tenure_once_calls_total{instance="a", tenure_once_outcome="ran"}
        values: _x10 1+5x50
      - series: tenure_once_calls_total{instance="a", tenure_once_outcome="replayed"}
        values: _x10 1+1x50
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 1h
        exp_samples: []
