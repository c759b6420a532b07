# Tests for `promtool test rules`. A series has one value a minute. Each test lists all alerts that fire, and none
# may fire for a healthy member.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{instance="faulty"}', values: 0+0x40}
      - {series: 'up{instance="healthy"}', values: 1+0x40}
      - {series: 'raft_tls_required{instance="faulty"}', values: 1 stale}
      - {series: 'raft_tls_required{instance="healthy"}', values: 1 stale}
      - {series: 'up{job="other"}', values: 0+0x40}
    promql_expr_test:
      - expr: &firing count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftDown", instance="faulty"}', value: 1}]

  # The job `healthy` has removed a member, and `renamed` has restarted a pod under another address.
  - interval: 1m
    input_series:
      - {series: 'up{job="faulty", instance="1"}', values: 1+0x40}
      - {series: 'raft_members{job="faulty", instance="1"}', values: 2+0x40}
      - {series: 'up{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'up{job="healthy", instance="2"}', values: 1+0x9 stale}
      - {series: 'raft_tls_required{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'raft_tls_required{job="healthy", instance="2"}', values: 1+0x9 stale}
      - {series: 'raft_members{job="healthy", instance="1"}', values: 2+0x9 1+0x30}
      - {series: 'up{job="renamed", instance="old"}', values: 1+0x27 stale}
      - {series: 'up{job="renamed", instance="new"}', values: _x30 1+0x10}
      - {series: 'raft_tls_required{job="renamed", instance="old"}', values: 1+0x27 stale}
      - {series: 'raft_tls_required{job="renamed", instance="new"}', values: _x30 1+0x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftMemberVanished", job="faulty"}', value: 1}]

  # Both jobs have one host less, but `healthy` has moved its replicas first.
  - interval: 1m
    input_series:
      - {series: 'up{job="faulty", instance="1"}', values: 1+0x40}
      - {series: 'up{job="faulty", instance="2"}', values: 1+0x25 stale}
      - {series: 'raft_tls_required{job="faulty", instance="1"}', values: 1+0x40}
      - {series: 'raft_tls_required{job="faulty", instance="2"}', values: 1+0x25 stale}
      - {series: 'raft_host_voters{job="faulty", instance="1"}', values: 2+0x40}
      - {series: 'raft_host_replicas{job="faulty", instance="1"}', values: 1+0x40}
      - {series: 'raft_host_replicas{job="faulty", instance="2"}', values: 1+0x25 stale}
      - {series: 'up{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'up{job="healthy", instance="2"}', values: 1+0x25 stale}
      - {series: 'raft_tls_required{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'raft_tls_required{job="healthy", instance="2"}', values: 1+0x25 stale}
      - {series: 'raft_host_voters{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'raft_host_replicas{job="healthy", instance="1"}', values: 1+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftMemberVanished", job="faulty"}', value: 1}]

  # Two of three hosts vanish, so the third leads no group. In the job `apart`, it shares no group with them.
  - interval: 1m
    input_series:
      - {series: 'up{job="faulty", instance="1"}', values: 1+0x40}
      - {series: 'raft_tls_required{job="faulty", instance="1"}', values: 1+0x40}
      - {series: 'raft_host_replicas{job="faulty", instance="1"}', values: 9+0x40}
      - {series: 'raft_host_voters{job="faulty", instance="1"}', values: 9+0x19 0+0x20}
      - {series: 'raft_host_contacts_lost{job="faulty", instance="1"}', values: 0+0x19 2+0x20}
      - {series: 'up{job="faulty", instance="2"}', values: 1+0x19 stale}
      - {series: 'raft_tls_required{job="faulty", instance="2"}', values: 1+0x19 stale}
      - {series: 'raft_host_replicas{job="faulty", instance="2"}', values: 1+0x19 stale}
      - {series: 'up{job="faulty", instance="3"}', values: 1+0x19 stale}
      - {series: 'raft_tls_required{job="faulty", instance="3"}', values: 1+0x19 stale}
      - {series: 'raft_host_replicas{job="faulty", instance="3"}', values: 1+0x19 stale}
      - {series: 'up{job="apart", instance="1"}', values: 1+0x40}
      - {series: 'raft_tls_required{job="apart", instance="1"}', values: 1+0x40}
      - {series: 'raft_host_replicas{job="apart", instance="1"}', values: 0+0x40}
      - {series: 'raft_host_voters{job="apart", instance="1"}', values: 0+0x40}
      - {series: 'up{job="apart", instance="2"}', values: 1+0x19 stale}
      - {series: 'raft_tls_required{job="apart", instance="2"}', values: 1+0x19 stale}
      - {series: 'raft_host_replicas{job="apart", instance="2"}', values: 1+0x19 stale}
      - {series: 'up{job="apart", instance="3"}', values: 1+0x19 stale}
      - {series: 'raft_tls_required{job="apart", instance="3"}', values: 1+0x19 stale}
      - {series: 'raft_host_replicas{job="apart", instance="3"}', values: 1+0x19 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="RaftMemberVanished", job="faulty"}', value: 1}
          - {labels: '{alertname="RaftMemberVanished", job="apart"}', value: 1}
          - {labels: '{alertname="RaftHostContactsLost", job="faulty", instance="1"}', value: 1}

  # Node 2 is removed, runs for five more minutes, and stays a target after it has stopped.
  - interval: 1m
    input_series:
      - {series: 'up{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'raft_tls_required{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'raft_leader_id{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'raft_members{job="healthy", instance="1"}', values: 2+0x9 1+0x30}
      - {series: 'up{job="healthy", instance="2"}', values: 1+0x14 0+0x25}
      - {series: 'raft_leader_id{job="healthy", instance="2"}', values: 1+0x9 0+0x4 stale}
      - {series: 'raft_members{job="healthy", instance="2"}', values: 2+0x14 stale}
    promql_expr_test:
      - expr: last_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 40m
        exp_samples: []

  # Node 2 is down and node 3 is cut off, while both are members.
  - interval: 1m
    input_series:
      - {series: 'up{job="faulty", instance="1"}', values: 1+0x40}
      - {series: 'raft_tls_required{job="faulty", instance="1"}', values: 1+0x40}
      - {series: 'raft_leader_id{job="faulty", instance="1"}', values: 1+0x40}
      - {series: 'raft_members{job="faulty", instance="1"}', values: 3+0x40}
      - {series: 'up{job="faulty", instance="2"}', values: 1+0x14 0+0x25}
      - {series: 'up{job="faulty", instance="3"}', values: 1+0x40}
      - {series: 'raft_leader_id{job="faulty", instance="3"}', values: 1+0x9 0+0x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="RaftDown", job="faulty", instance="2"}', value: 1}
          - {labels: '{alertname="RaftNoLeader", job="faulty", instance="3"}', value: 1}

  # In a rolling restart, one pod is always missing, for six minutes in all. In `overlap`, a pod is listed twice.
  - interval: 1m
    input_series:
      - {series: 'up{job="healthy", instance="old1"}', values: 1+0x9 stale}
      - {series: 'raft_tls_required{job="healthy", instance="old1"}', values: 1+0x9 stale}
      - {series: 'up{job="healthy", instance="new1"}', values: _x12 1+0x28}
      - {series: 'raft_tls_required{job="healthy", instance="new1"}', values: _x12 1+0x28}
      - {series: 'up{job="healthy", instance="old2"}', values: 1+0x11 stale}
      - {series: 'raft_tls_required{job="healthy", instance="old2"}', values: 1+0x11 stale}
      - {series: 'up{job="healthy", instance="new2"}', values: _x14 1+0x26}
      - {series: 'raft_tls_required{job="healthy", instance="new2"}', values: _x14 1+0x26}
      - {series: 'up{job="healthy", instance="old3"}', values: 1+0x13 stale}
      - {series: 'raft_tls_required{job="healthy", instance="old3"}', values: 1+0x13 stale}
      - {series: 'up{job="healthy", instance="new3"}', values: _x16 1+0x24}
      - {series: 'raft_tls_required{job="healthy", instance="new3"}', values: _x16 1+0x24}
      - {series: 'up{job="overlap", instance="old"}', values: 1+0x11 stale}
      - {series: 'raft_tls_required{job="overlap", instance="old"}', values: 1+0x11 stale}
      - {series: 'up{job="overlap", instance="new"}', values: _x10 1+0x30}
      - {series: 'raft_tls_required{job="overlap", instance="new"}', values: _x10 1+0x30}
    promql_expr_test:
      - expr: last_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 40m
        exp_samples: []

  # Host 2 is drained, and then deleted.
  - interval: 1m
    input_series:
      - {series: 'up{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'raft_tls_required{job="healthy", instance="1"}', values: 1+0x40}
      - {series: 'raft_host_replicas{job="healthy", instance="1"}', values: 2+0x9 3+0x30}
      - {series: 'raft_host_voters{job="healthy", instance="1"}', values: 3+0x40}
      - {series: 'raft_host_contacts_lost{job="healthy", instance="1"}', values: 0+0x40}
      - {series: 'up{job="healthy", instance="2"}', values: 1+0x19 stale}
      - {series: 'raft_tls_required{job="healthy", instance="2"}', values: 1+0x19 stale}
      - {series: 'raft_host_replicas{job="healthy", instance="2"}', values: 1+0x9 0+0x9 stale}
    promql_expr_test:
      - expr: last_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 40m
        exp_samples: []

  - interval: 1m
    input_series:
      - {series: 'up{job="faulty"}', values: 1+0x9 stale}
      - {series: 'raft_tls_required{job="faulty"}', values: 1+0x9 stale}
      - {series: 'up{job="healthy"}', values: 1+0x40}
      - {series: 'raft_tls_required{job="healthy"}', values: 1+0x40}
      - {series: 'up{job="other"}', values: 1+0x9 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftClusterVanished", job="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_tls_required{instance="faulty"}', values: 0+0x40}
      - {series: 'raft_tls_required{instance="healthy"}', values: 1+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftTlsNotRequired", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_tls_expiry_timestamp_seconds{instance="faulty"}', values: 1200000+0x40}
      - {series: 'raft_tls_expiry_timestamp_seconds{instance="healthy"}', values: 1300000+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftCertificateExpires", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_tls_reload_failed{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_tls_reload_failed{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftTlsReloadFailed", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_transport_events_total{instance="faulty", event="dropped_full"}', values: 0+1x40}
      - {series: 'raft_transport_events_total{instance="healthy", event="dropped_full"}', values: 0+0x27 9+0x12}
      - {series: 'raft_transport_events_total{instance="faulty", event="frames_in"}', values: 0+9x40}
      - {series: 'raft_transport_events_total{instance="healthy", event="frames_in"}', values: 0+9x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftTransportRefuses", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_leader_id{instance="faulty"}', values: 0+0x40}
      - {series: 'raft_leader_id{instance="healthy"}', values: 1+0x29 0 2+0x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftNoLeader", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_term{instance="faulty"}', values: 1+1x40}
      - {series: 'raft_term{instance="healthy"}', values: 1+0x25 2 3 4+0x12}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftFrequentElections", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_diverged{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_diverged{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftDiverged", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_outvoted_members{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_outvoted_members{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftResponsesDiffer", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_replay_differs{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_replay_differs{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftResponsesDiffer", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_overloaded{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_overloaded{instance="healthy"}', values: 0+0x29 1 0+0x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftOverloaded", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_disk_full{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_disk_full{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftDiskFull", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_witness{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_role{instance="faulty", role="leader"}', values: 1+0x40}
      - {series: 'raft_witness{instance="healthy"}', values: 1+0x40}
      - {series: 'raft_role{instance="healthy", role="leader"}', values: 0+0x29 1 0+0x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftWitnessLeads", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_witness{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_log_bytes{instance="faulty"}', values: 0+10x40}
      - {series: 'raft_room_bytes{instance="faulty"}', values: 1000-10x40}
      - {series: 'raft_witness{instance="healthy"}', values: 1+0x40}
      - {series: 'raft_log_bytes{instance="healthy"}', values: 100+0x40}
      - {series: 'raft_room_bytes{instance="healthy"}', values: 900+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftWitnessDiskFillsUp", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_snapshot_refused{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_snapshot_refused{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftSnapshotRefused", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_machine_hangs{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_machine_hangs{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftMachineHangs", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_entries_lost{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_entries_lost{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftEntriesLost", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_forgetful_members{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_forgetful_members{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftEntriesLost", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_catch_up_stalled{instance="faulty", member="2"}', values: 1+0x40}
      - {series: 'raft_catch_up_stalled{instance="healthy", member="2"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftCatchUpStalled", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_commit_index{instance="faulty"}', values: 0+50x40}
      - {series: 'raft_commit_index{instance="healthy"}', values: 0+100x40}
      - {series: 'raft_commit_index{job="other"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftFollowerLags", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_commit_index{instance="faulty"}', values: 9+100x40}
      - {series: 'raft_commit_index{instance="healthy"}', values: 9+100x40}
      - {series: 'raft_applied_index{instance="faulty"}', values: 0+50x40}
      - {series: 'raft_applied_index{instance="healthy"}', values: 0+100x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftApplyLags", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_log_write_seconds_bucket{instance="faulty", le="0.1"}', values: 0+90x40}
      - {series: 'raft_log_write_seconds_bucket{instance="healthy", le="0.1"}', values: 0+100x40}
      - {series: 'raft_log_write_seconds_bucket{instance="faulty", le="1"}', values: 0+100x40}
      - {series: 'raft_log_write_seconds_bucket{instance="healthy", le="1"}', values: 0+100x40}
      - {series: 'raft_log_write_seconds_bucket{instance="faulty", le="+Inf"}', values: 0+100x40}
      - {series: 'raft_log_write_seconds_bucket{instance="healthy", le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftSlowDisk", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_log_bytes{instance="faulty"}', values: 1e9+0x40}
      - {series: 'raft_log_bytes{instance="healthy"}', values: 1e9+0x40}
      - {series: 'raft_snapshot_bytes{instance="faulty"}', values: 9+0x40}
      - {series: 'raft_snapshot_bytes{instance="healthy"}', values: 9+0x40}
      - {series: 'raft_snapshot_index{instance="faulty"}', values: 7+0x40}
      - {series: 'raft_snapshot_index{instance="healthy"}', values: 7+1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftNoSnapshots", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_snapshot_bytes{instance="faulty"}', values: 23e10+0x40}
      - {series: 'raft_snapshot_bytes{instance="healthy"}', values: 21e10+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftSnapshotNearsLimit", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_names{instance="faulty"}', values: 81+0x40}
      - {series: 'raft_names{instance="healthy"}', values: 80+0x40}
      - {series: 'raft_names_max{instance="faulty"}', values: 100+0x40}
      - {series: 'raft_names_max{instance="healthy"}', values: 100+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftIdempotencyKeysNearLimit", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_name_bytes{instance="faulty"}', values: 81+0x40}
      - {series: 'raft_name_bytes{instance="healthy"}', values: 80+0x40}
      - {series: 'raft_name_bytes_max{instance="faulty"}', values: 100+0x40}
      - {series: 'raft_name_bytes_max{instance="healthy"}', values: 100+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftIdempotencyKeysNearLimit", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_sessions{instance="faulty"}', values: 81+0x40}
      - {series: 'raft_sessions{instance="healthy"}', values: 80+0x40}
      - {series: 'raft_sessions_max{instance="faulty"}', values: 100+0x40}
      - {series: 'raft_sessions_max{instance="healthy"}', values: 100+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftSessionsNearLimit", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_version_known{instance="faulty"}', values: 2+0x40}
      - {series: 'raft_version_known{instance="healthy"}', values: 2+0x40}
      - {series: 'raft_version{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_version{instance="healthy"}', values: 1+0x20 2+0x19}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftUpgradeIncomplete", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_refused_total{instance="faulty", reason="requests"}', values: 0+1x40}
      - {series: 'raft_refused_total{instance="healthy", reason="requests"}', values: 0+0x27 9+0x12}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftRefusesWork", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_refused_total{instance="faulty", reason="second_leader"}', values: 0+0x27 1+0x12}
      - {series: 'raft_refused_total{instance="healthy", reason="second_leader"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftRefusesFaultyMessages", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_log_failed{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_host_log_failed{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostLogFailed", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_ready{instance="faulty"}', values: 0+0x40}
      - {series: 'raft_host_ready{instance="healthy"}', values: 1+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostNotReady", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_replicas_without_leader{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_host_replicas_without_leader{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostNoLeader", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_replicas_with_problem{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_host_replicas_with_problem{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostReplicaProblems", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_replicas_with_warning{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_host_replicas_with_warning{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostReplicaWarnings", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_replicas_overloaded{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_host_replicas_overloaded{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostOverloaded", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_contacts_lost{instance="faulty"}', values: 1+0x40}
      - {series: 'raft_host_contacts_lost{instance="healthy"}', values: 0+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostContactsLost", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_replicas{instance="faulty"}', values: 81+0x40}
      - {series: 'raft_host_replicas{instance="healthy"}', values: 80+0x40}
      - {series: 'raft_host_replicas_max{instance="faulty"}', values: 100+0x40}
      - {series: 'raft_host_replicas_max{instance="healthy"}', values: 100+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostReplicasNearLimit", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_replicas_missing{instance="faulty"}', values: 5+0x40}
      - {series: 'raft_host_replicas_missing{instance="healthy"}', values: 50-1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostRebuildStalled", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_voters{job="faulty"}', values: 3+0x40}
      - {series: 'raft_host_voters{job="healthy"}', values: 3+0x40}
      - {series: 'raft_host_replicas{job="faulty"}', values: 2+0x40}
      - {series: 'raft_host_replicas{job="healthy"}', values: 3+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostVotersMissing", job="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_room_bytes{instance="faulty"}', values: 1000-1x40}
      - {series: 'raft_host_room_bytes{instance="healthy"}', values: 9000-1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostDiskFillsUp", instance="faulty"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'raft_host_room_bytes{instance="faulty"}', values: 0+0x40}
      - {series: 'raft_host_room_bytes{instance="healthy"}', values: 1+0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: [{labels: '{alertname="RaftHostDiskFillsUp", instance="faulty"}', value: 1}]
