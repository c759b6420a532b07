# Alerts for Prometheus. Add this file to `rule_files`, and scrape each cluster in a job of its own, because some
# rules compare the members of a job. The annotation `manual` is a page in the library's repository.
groups:
  - name: raft
    rules:
      # The second part selects the jobs in which a node or a host has answered within a day. The third keeps the alert
      # silent if all members of the cluster know a leader, because the target is then a removed node or an old address.
      - alert: RaftDown
        expr: >-
          up == 0 and on (job) last_over_time(raft_tls_required[1d])
          unless on (job) count by (job) (raft_leader_id > 0) == max by (job) (raft_members and raft_leader_id > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The process is down. Restart it, or replace its machine.
          manual: docs/operations.md#replace-a-failed-machine

      # With service discovery, a deleted pod is no target any more, so its `up` is absent instead of 0. Hosts, and nodes
      # without `raft_members`, are compared with the greatest number of lasting targets within a day. The alert waits
      # while targets appear, as in a rolling restart. It is also silent after the planned removal of a host: the other
      # hosts then have all voters, miss no host, and have more than half of the earlier replicas.
      - alert: RaftMemberVanished
        expr: >-
          count by (job) (up) < (
            max by (job) (raft_members)
            or max_over_time(count by (job) (raft_tls_required and raft_tls_required offset 5m)[1d:1m])
          )
          unless on (job) (up unless up offset 2m)
          unless (
            sum by (job) (raft_host_voters) <= sum by (job) (raft_host_replicas)
            unless on (job) raft_host_contacts_lost > 0
            unless (
              2 * sum by (job) (raft_host_replicas) <= max_over_time(sum by (job) (raft_host_replicas)[1d:1m])
              and on (job) (last_over_time(raft_host_replicas[1d]) > 0 unless up)
            )
          )
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: The cluster has more members than the job has targets. Look for a deleted or pending pod.
          manual: docs/operations.md#replace-a-failed-machine

      # The alert ends after a day. Silence it if you have shut the cluster down on purpose.
      - alert: RaftClusterVanished
        expr: count by (job) (last_over_time(raft_tls_required[1d])) unless on (job) (up or raft_tls_required)
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: The job has no targets any more. Check the pods of the cluster, and the service discovery.
          manual: docs/troubleshooting.md

      # Remove this rule if you trust the network.
      - alert: RaftTlsNotRequired
        expr: raft_tls_required == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Any program that reaches the port can read and change all data.
          manual: docs/tls.md#move-a-running-cluster-to-tls

      - alert: RaftCertificateExpires
        expr: raft_tls_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate expires within 14 days. Renew it.
          manual: docs/tls.md#renew-and-revoke

      - alert: RaftTlsReloadFailed
        expr: raft_tls_reload_failed == 1
        labels: {severity: warning}
        annotations:
          summary: A changed TLS file has no effect, and the next start may fail. Correct the file.
          manual: docs/tls.md#if-a-node-refuses-a-changed-file

      - alert: RaftTransportRefuses
        expr: rate(raft_transport_events_total{event=~"refused_.*|dropped_.*|bad_frames"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The transport keeps refusing connections or dropping packets ({{ $labels.event }}).
          manual: docs/metrics.md#transport-events

  - name: raft-nodes
    rules:
      # If all members know a leader, a further node was removed or waits to be added.
      - alert: RaftNoLeader
        expr: >-
          raft_leader_id == 0
          unless on (job) count by (job) (raft_leader_id > 0) == max by (job) (raft_members and raft_leader_id > 0)
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: The node is cut off, or there is no majority. Run raftctl status, and check the network.
          manual: docs/troubleshooting.md

      - alert: RaftFrequentElections
        expr: changes(raft_term[10m]) > 3
        labels: {severity: warning}
        annotations:
          summary: Elections are frequent. Check the network and the disks, or raise the election timeout.
          manual: docs/configuration.md#choose-the-election-timeout

      - alert: RaftDiverged
        expr: raft_diverged == 1
        labels: {severity: critical}
        annotations:
          summary: Another node has other responses or another state than this one.
          manual: docs/troubleshooting.md#disks-and-replication

      - alert: RaftResponsesDiffer
        expr: raft_outvoted_members > 0 or raft_replay_differs == 1
        labels: {severity: critical}
        annotations:
          summary: A node's results differ from the recorded ones. Halt any rollout, and start the previous program.
          manual: docs/upgrade-checks.md

      - alert: RaftOverloaded
        expr: raft_overloaded == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The state machine cannot keep up, so the node refuses requests. Reduce the load, or find the slow calls.
          manual: docs/troubleshooting.md#overload

      - alert: RaftDiskFull
        expr: raft_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: The disk has no room for commands. Free some space.
          manual: docs/storage.md#full-disks

      - alert: RaftWitnessLeads
        expr: raft_witness == 1 and ignoring (role) raft_role{role="leader"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The witness finds no full node that can take over, so no client is served. Start the other full node.
          manual: docs/witness.md#what-it-costs

      - alert: RaftWitnessDiskFillsUp
        expr: raft_witness == 1 and raft_log_bytes > raft_room_bytes / 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The log of the witness has taken a fifth of its room. Start or remove the full node that it cannot reach.
          manual: docs/witness.md#size-the-disk

      - alert: RaftSnapshotRefused
        expr: raft_snapshot_refused == 1
        labels: {severity: critical}
        annotations:
          summary: A snapshot cannot hold a type of the state. Correct the program before the log fills the disk.
          manual: docs/types.md#the-way-out

      - alert: RaftMachineHangs
        expr: raft_machine_hangs == 1
        labels: {severity: critical}
        annotations:
          summary: The state machine is stuck at one entry. Restart the node, unless you expect such a long command.
          manual: docs/operations.md#members-that-cannot-serve

      - alert: RaftEntriesLost
        expr: raft_entries_lost == 1 or raft_forgetful_members > 0
        labels: {severity: critical}
        annotations:
          summary: A node has lost stored entries. Check for a damaged disk, or a start from an old copy.
          manual: docs/storage.md#repair

      - alert: RaftCatchUpStalled
        expr: raft_catch_up_stalled == 1
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.member }} answers, but does not catch up. Run raftctl status for the cause.
          manual: docs/operations.md#watch-a-node-catch-up

      - alert: RaftFollowerLags
        expr: raft_commit_index < on (job) group_left max by (job) (raft_commit_index offset 1m)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The node is more than a minute behind its cluster. Check its disk.
          manual: docs/operations.md#watch-a-node-catch-up

      - alert: RaftApplyLags
        expr: raft_applied_index < raft_commit_index offset 1m
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The state machine is more than a minute behind. Compare its raft_apply_seconds with the leader's.
          manual: docs/metrics.md#log-and-snapshot

      # The limit is half of the default `election_timeout`.
      - alert: RaftSlowDisk
        expr: histogram_quantile(0.99, rate(raft_log_write_seconds_bucket[5m])) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Slow writes will cause leader changes. Use a faster disk, or raise the election timeout.
          manual: docs/configuration.md#choose-the-election-timeout

      # Raise the two numbers if you raise `snapshot_log_bytes` or `snapshot_log_ratio`.
      - alert: RaftNoSnapshots
        expr: raft_log_bytes > 2^28 + 8 * raft_snapshot_bytes and changes(raft_snapshot_index[10m]) == 0 unless raft_witness == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The log is not compacted. Check the node's messages, its free space and its state machine.
          manual: docs/configuration.md#snapshots

      # 256 GiB is the default `snapshot_bytes_max`. Use the free space of your disks if that is less.
      - alert: RaftSnapshotNearsLimit
        expr: raft_snapshot_bytes > 0.8 * 256 * 2^30
        labels: {severity: warning}
        annotations:
          summary: The next snapshot may not fit, or followers may refuse it. Enlarge the disk, or raise the limit.
          manual: docs/storage.md#full-disks

      - alert: RaftIdempotencyKeysNearLimit
        expr: raft_names > 0.8 * raft_names_max or raft_name_bytes > 0.8 * raft_name_bytes_max
        labels: {severity: warning}
        annotations:
          summary: The cluster will soon refuse new idempotency keys. Raise their limit, or lower --idempotency-key-age.
          manual: docs/http.md#exactly-once

      - alert: RaftSessionsNearLimit
        expr: raft_sessions > 0.8 * raft_sessions_max
        labels: {severity: warning}
        annotations:
          summary: The cluster will soon refuse new sessions. Close sessions before a process exits, or raise the limit.
          manual: docs/metrics.md#sessions-and-idempotency-keys

      - alert: RaftUpgradeIncomplete
        expr: raft_version_known > raft_version
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A member is down or offers an old version. Run raftctl status to find it.
          manual: docs/upgrades.md

      # These reasons occur briefly in a healthy cluster too.
      - alert: RaftRefusesWork
        expr: increase(raft_refused_total{reason=~"requests|packets.*|misaddressed|appends_dropped|acknowledged_unsent"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The node keeps refusing requests or messages ({{ $labels.reason }}).
          manual: docs/metrics.md#refused-work

      - alert: RaftRefusesFaultyMessages
        expr: increase(raft_refused_total{reason!~"requests|packets.*|misaddressed|appends_dropped|acknowledged_unsent"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: The node has refused a message or a snapshot ({{ $labels.reason }}).
          manual: docs/metrics.md#refused-work

  - name: raft-hosts
    rules:
      - alert: RaftHostLogFailed
        expr: raft_host_log_failed > 0
        labels: {severity: critical}
        annotations:
          summary: The shared log has stopped. Check the disk, and restart the host.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostNotReady
        expr: raft_host_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The host is not ready. Its route /readyz gives the reason.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostNoLeader
        expr: raft_host_replicas_without_leader > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Some replicas know no leader.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostReplicaProblems
        expr: raft_host_replicas_with_problem > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Some replicas wait, or have stopped, for example after a panic.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostReplicaWarnings
        expr: raft_host_replicas_with_warning > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Some replicas need attention.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostOverloaded
        expr: raft_host_replicas_overloaded > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Some state machines cannot keep up, so their replicas refuse requests.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostContactsLost
        expr: raft_host_contacts_lost > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The host does not hear from a host with which it shares a group.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostReplicasNearLimit
        expr: raft_host_replicas > 0.8 * raft_host_replicas_max
        labels: {severity: warning}
        annotations:
          summary: The host will soon refuse new groups. Raise --groups-max, or move groups.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostRebuildStalled
        expr: raft_host_replicas_missing > 0 and delta(raft_host_replicas_missing[5m]) >= 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The host does not get its lost replicas back.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostVotersMissing
        expr: sum by (job) (raft_host_voters) > sum by (job) (raft_host_replicas)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The groups name more voters than the hosts have replicas.
          manual: docs/operating-hosts.md#metrics

      - alert: RaftHostDiskFillsUp
        expr: predict_linear(raft_host_room_bytes[6h], 86400) <= 0 or raft_host_room_bytes == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The disk is full, or will be within a day. Free some space, or move groups.
          manual: docs/operating-hosts.md#metrics
