# Prometheus rules for kat. Most use metrics that it shares with etcd, and so also work for
# `kat-agent etcd`. A node also exports the verdict of `kat-agent status`.
#
# kat serves them on http://127.0.0.1:2381/metrics, but only to its own machine. A Prometheus
# elsewhere reads https://NODE:2379/metrics, with the files of `kat-agent cert prometheus`. The
# rules expect one job for each cluster: the members of a cluster are the targets of the job.

groups:
  - name: kat
    rules:
      # A job is kat's if one of its targets has had metrics of kat in the last week.
      - alert: KatMemberDown
        expr: up == 0 and on (job) group by (job) (present_over_time(etcd_server_has_leader[7d]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "See there whether it runs, or why not: kat-agent status. Do not start a node
            of a cluster that was recovered or restored on another node."

      - alert: KatNoQuorum
        expr: |
          max by (job) (etcd_server_has_leader) == 0
          or max by (job) (kat_cluster_has_quorum) == 0
          or max by (job) (up) == 0
            and on (job) group by (job) (present_over_time(etcd_server_has_leader[7d]))
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: there is no quorum, so that all writes fail"
          description: "kat-agent status names the cause for each member. If most are lost for
            good: kat-agent recover --dry-run"

      - alert: KatNoLeader
        expr: etcd_server_has_leader == 0 and on (job) max by (job) (etcd_server_has_leader) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no leader, and other members have one"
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
          summary: "{{ $labels.instance }} runs, but does not catch up with the raft log"
          description: "Check the free space on its disk, and read its log."

      # The first part is the verdict of the nodes. The second one counts the voters that have a
      # leader and are not behind. The number of voters is that of the members without the targets
      # that are learners, or were when they last answered.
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
          summary: "{{ $labels.job }}: the next failure of a member stops all writes"
          description: "kat-agent status names the voters that do not count, and the cause."

      # As `kat-agent status --check`: it also covers the causes that have no rule of their own.
      - alert: KatDegraded
        expr: max by (job) (kat_cluster_health) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: kat-agent status is not OK"
          description: "Run it on a node: it names the cause, and what to do."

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
          summary: "{{ $labels.instance }}: one sync in a hundred takes over 100 ms"
          description: "Every write waits for syncs. Give the store a disk of its own, or an SSD."

      - alert: KatDatabaseNearQuota
        expr: etcd_mvcc_db_total_size_in_bytes > 0.8 * etcd_server_quota_backend_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the store has reached 80% of its quota"
          description: "At the quota all writes fail. Delete keys, or raise storeQuotaMiB."

      - alert: KatNoRoomToCatchUp
        expr: kat_snapshot_room_bytes < 1.5 * etcd_mvcc_db_total_size_in_use_in_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the disk has little or no room for a snapshot"
          description: "After an outage the member needs one beside its store. Free disk space."

      - alert: KatAlarm
        expr: etcd_debugging_server_alarms > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.alarm_type }}: {{ $labels.job }} refuses writes"
          description: "Delete and compact after NOSPACE. After CORRUPT, replace the member
            {{ $labels.server_id }}."

      - alert: KatNoBackup
        expr: |
          time() - kat_backup_last_success_timestamp_seconds > 3 * kat_backup_interval_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has made no backup for {{ $value | humanizeDuration }}"
          description: "Read there why: journalctl -g 'No backup' -u kat-agent"

      # A certificate is renewed when a third of its life is left. If tls.certLifetimeDays is less
      # than 21, this needs a lower number.
      - alert: KatCertificateExpires
        expr: kat_certificate_expiration_timestamp_seconds - time() < 7 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} was not renewed, and expires soon"
          description: "Read there why: journalctl -g 'not renewed' -u kat-agent"

      - alert: KatOpenFiles
        expr: process_open_fds > 0.8 * process_max_fds and on (job, instance) etcd_server_id
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has opened 80% of the files that it may"
          description: "Raise LimitNOFILE in the unit, or find the client that opens connections."
