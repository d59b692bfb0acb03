# Prometheus alerting rules for kat; docs/monitoring.md lists them. Most use etcd's metrics, and
# so also work for `kat-agent etcd`. A node also exports the result of `kat-agent status`.
#
# A local Prometheus scrapes http://127.0.0.1:2381/metrics. A remote one scrapes
# https://NODE:2379/metrics, with the files from `kat-agent cert prometheus`. The rules expect
# one job per cluster, with the members as its targets.

groups:
  - name: kat
    rules:
      # A job belongs to kat if one of its targets has exported etcd's metrics in the last week.
      - alert: KatMemberDown
        expr: up == 0 and on (job) group by (job) (present_over_time(etcd_server_has_leader[7d]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: "Run `kat-agent status` on that node to see why. Do not start it if the
            cluster was recovered or restored on another node."

      - alert: KatNoQuorum
        expr: |
          max by (job) (etcd_server_has_leader) == 0
          or max by (job) (kat_cluster_has_quorum) == 0
          or max by (job) (up) == 0
            and on (job) group by (job) (present_over_time(etcd_server_has_leader[7d]))
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no quorum: all writes fail"
          description: "`kat-agent status` shows the cause for each member. If a majority is
            permanently lost, run `kat-agent recover --dry-run`."

      - alert: KatNoLeader
        expr: etcd_server_has_leader == 0 and on (job) max by (job) (etcd_server_has_leader) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no raft leader, but other members do"
          description: "Check the network between {{ $labels.instance }} and the other members."

      # The member has not applied what was committed two minutes ago.
      - alert: KatMemberBehind
        expr: |
          etcd_server_proposals_applied_total < on (job) group_left ()
            max by (job) (etcd_server_proposals_committed_total offset 2m)
          and on (job, instance) etcd_server_has_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is up, but does not catch up with the raft log"
          description: "Check its free disk space and its log."

      # By job: the raft leader also reports a learner that Prometheus cannot reach. A leader
      # that has just started counts from its start, so the rule remembers the last two minutes.
      - alert: KatLearnerBehind
        expr: max by (job) (max_over_time(kat_learner_lag_seconds[2m])) > 30
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "A learner of {{ $labels.job }} is {{ $value | humanizeDuration }} behind"
          description: "A recovery from it would lose the writes of that time. `kat-agent status`
            names it. Check its link and its disk."

      # The first part uses the nodes' own status. The second counts the voters that have a leader
      # and are not behind. Voters are all members except the targets that were learners at their
      # last scrape.
      - alert: KatToleratesNoFailure
        expr: |
          max by (job) (kat_cluster_failures_tolerated) == 0
            and max by (job) (kat_cluster_voters) > 2
            and max by (job) (kat_cluster_has_quorum) == 1
          or count by (job) (
            etcd_server_has_leader == 1
            unless on (job, instance) etcd_server_is_learner == 1
            unless on (job, instance) etcd_server_proposals_applied_total < on (job) group_left ()
              max by (job) (etcd_server_proposals_committed_total offset 2m)
          ) <= 1 + floor(
            (
              (
                max by (job) (kat_cluster_voters)
                or max by (job) (count by (job, instance) (etcd_network_known_peers))
                  - count by (job) (
                    last_over_time(etcd_server_is_learner[7d]) == 1 and on (job, instance) up
                  )
                or max by (job) (count by (job, instance) (etcd_network_known_peers))
              ) > 2
            ) / 2
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: one more member failure stops all writes"
          description: "`kat-agent status` shows which voters do not count, and why."

      # Matches `kat-agent status --check`, and so covers causes that have no rule of their own.
      - alert: KatDegraded
        expr: max by (job) (kat_cluster_health) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the cluster status is not OK"
          description: "Run `kat-agent status` on a node: it shows the cause and the fix."

      - alert: KatLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw the raft leader change {{ $value }} times"
          description: "The disk or the network of a member is too slow for its storeProfile."

      - alert: KatSlowSync
        expr: |
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the 99th percentile of fsync latency is over 100 ms"
          description: "Every write waits for an fsync. Move the store to a dedicated disk or SSD."

      # A negative quota is none.
      - alert: KatDatabaseNearQuota
        expr: etcd_mvcc_db_total_size_in_bytes > 0.8 * (etcd_server_quota_backend_bytes > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the store has reached 80% of its quota"
          description: "At the quota all writes fail. `kat-agent status` names the cause, and prints
            the commands for it."

      - alert: KatNoRoomToCatchUp
        expr: kat_snapshot_room_bytes < 1.5 * etcd_mvcc_db_total_size_in_use_in_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the disk has little or no room for a snapshot"
          description: "After an outage the member needs room for one beside its store. Free space."

      - alert: KatPrefixClosed
        expr: max by (job, prefix) (kat_prefix_closed) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ with $labels.prefix }}the prefix {{ . }}{{ else }}a
            prefix{{ end }} takes no new keys"
          description: "Stop its writer (`kat-agent top`). `kat-agent status` says how it opens."

      - alert: KatAlarm
        expr: etcd_debugging_server_alarms > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.alarm_type }}: {{ $labels.job }} refuses writes"
          description: "After NOSPACE, `kat-agent status` or the log event store_full shows what
            takes the space. After CORRUPT, replace the member {{ $labels.server_id }}."

      # A repair that begins at once ends the condition before the alert fires.
      - alert: KatScrubProblem
        expr: kat_scrub_problems > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A scrub of {{ $labels.instance }} has found damage, or stores that differ"
          description: "`kat-agent status` shows the finding and the fix. No repair has ended it."

      - alert: KatScrubDroppedSegment
        expr: kat_scrub_dropped_segment == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped a damaged segment of its raft log"
          description: "Nothing is lost. Check its kernel log and its disk."

      - alert: KatNoScrub
        expr: |
          time() - kat_scrub_last_end_timestamp_seconds > 2 * 86400 or kat_scrub_incomplete == 1
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not complete its daily scrub"
          description: "Run `kat-agent scrub`: it shows what is in the way."

      - alert: KatArchiveVerifyFailed
        expr: kat_archive_verify_failed == 1
        labels: {severity: critical}
        annotations:
          summary: "The archive of {{ $labels.instance }} has failed its verification"
          description: "`kat-agent archive status` names the cause. A new base and another verification follow by themselves."

      # By job: another member may take over the writing meanwhile.
      - alert: KatArchiveBehind
        expr: max by (job) (kat_archive_lag_seconds) > 60 or max by (job) (kat_archive_failing) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} is behind, or a member cannot use it"
          description: "`kat-agent status` shows the member, the cause and the fix."

      - alert: KatArchiveGap
        expr: max by (job) (kat_archive_gaps) > max by (job) (max_over_time(kat_archive_gaps[10m] offset 1h))
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} has a new gap"
          description: "`kat-agent archive status` shows the times that cannot be restored."

      - alert: KatArchiveNotVerified
        expr: time() - kat_archive_verify_timestamp_seconds > 2 * 86400 and kat_archive_writer == 1
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.instance }} is not verified daily"
          description: "Run `kat-agent archive verify`: it shows what is in the way."

      - alert: KatRepaired
        expr: kat_repairs_last_day > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was damaged, and has repaired itself"
          description: "Check its kernel log and its disk: after two repairs in a day it gets no third.
            The log event repair_started names the damage."

      - alert: KatRepairStuck
        expr: kat_repair_active == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is damaged, and its repair has not ended"
          description: "The log event repair_waits has the reason, such as a member that is down."

      - alert: KatNoBackup
        expr: |
          time() - kat_backup_last_success_timestamp_seconds > 3 * kat_backup_interval_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has made no backup for {{ $value | humanizeDuration }}"
          description: "Find the cause on that node: journalctl -g 'No backup' -u kat-agent"

      # A node renews its certificate when a third of the lifetime is left. Lower this threshold if
      # tls.certLifetimeDays is below 21.
      - alert: KatCertificateExpires
        expr: kat_certificate_expiration_timestamp_seconds - time() < 7 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} was not renewed, and expires soon"
          description: >-
            Replace its certificate files, under kubeadm with kubeadm certs renew. On a node,
            find the cause: journalctl -g 'not renewed' -u kat-agent

      - alert: KatMemory
        expr: |
          (kat_memory_used_bytes or process_resident_memory_bytes)
            > 0.8 * (kat_memory_limit_bytes > 0)
          or kat_memory_index_bytes > 0.5 * (kat_memory_limit_bytes > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is near its memory limit"
          description: "Raise the limit, or delete keys and compact. `kat-agent top` shows the load,
            and `kat-agent du` the keys."

      # With a low limit of open files or of memory, clients have to wait before 80% of the files
      # are in use.
      - alert: KatOpenFiles
        expr: |
          process_open_fds > 0.8 * process_max_fds and on (job, instance) etcd_server_id
          or kat_client_connections_free < 0.2 * kat_client_connections_max
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will soon accept no more clients"
          description: "Find the client that leaks connections, or raise LimitNOFILE in the unit or
            the memory limit, which allows one connection for each 128 KiB."
