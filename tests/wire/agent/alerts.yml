# What deploy/alerts.yml says about a cluster of three members, for `promtool test rules`. The
# samples come every 15 s. Two members fail, one after the other.

rule_files: [RULES]
evaluation_interval: 1m

tests:
  - interval: 15s
    input_series:
      - {series: 'up{job="kat", instance="a"}', values: '1x160'}
      - {series: 'up{job="kat", instance="b"}', values: '1x79 0x79'}
      - {series: 'up{job="kat", instance="c"}', values: '1x39 0x119'}
      - {series: 'up{job="other", instance="d"}', values: '0x160'}
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x79 0x79'}
      - {series: 'etcd_server_has_leader{job="kat", instance="b"}', values: '1x79 stale'}
      - {series: 'etcd_server_has_leader{job="kat", instance="c"}', values: '1x39 stale'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="1"}', values: '1x160'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="2"}', values: '1x160'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="3"}', values: '1x160'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KatMemberDown"}', value: 1}
          - {labels: '{alertname="KatToleratesNoFailure"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="KatMemberDown"}', value: 2}
          - {labels: '{alertname="KatNoQuorum"}', value: 1}

  - interval: 15s
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x100'}
      - {series: 'etcd_server_has_leader{job="kat", instance="b"}', values: '0x100'}
      - {series: 'etcd_server_leader_changes_seen_total{job="kat", instance="a"}', values: '0+1x100'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="a", le="0.128"}', values: '0x100'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="a", le="0.256"}', values: '0+9x100'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="a", le="+Inf"}', values: '0+9x100'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{instance="a"}', values: '90x100'}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{instance="a"}', values: '80x100'}
      - {series: 'kat_snapshot_room_bytes{instance="a"}', values: '110x100'}
      - {series: 'etcd_server_quota_backend_bytes{instance="a"}', values: '100x100'}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{instance="b"}', values: '90x100'}
      - {series: 'etcd_server_quota_backend_bytes{instance="b"}', values: '-1x100'}
      - {series: 'etcd_debugging_server_alarms{instance="a", alarm_type="NOSPACE"}', values: '1x100'}
      - {series: 'kat_prefix_closed{job="kat", instance="a", prefix="/a/"}', values: '1x100'}
      - {series: 'kat_prefix_closed{job="kat", instance="b", prefix="/a/"}', values: '1x100'}
      - {series: 'kat_prefix_closed{job="kat", instance="a", prefix="/b/"}', values: '0x100'}
      - {series: 'etcd_server_id{job="kat", instance="a"}', values: '1x100'}
      - {series: 'kat_backup_last_success_timestamp_seconds{instance="a"}', values: '0x100'}
      - {series: 'kat_backup_last_success_timestamp_seconds{instance="b"}', values: '0x100'}
      - {series: 'kat_backup_interval_seconds{instance="a"}', values: '300x100'}
      - {series: 'kat_backup_interval_seconds{instance="b"}', values: '1800x100'}
      - {series: 'kat_certificate_expiration_timestamp_seconds{instance="a"}', values: '600000x100'}
      - {series: 'kat_certificate_expiration_timestamp_seconds{instance="b"}', values: '700000x100'}
      - {series: 'process_open_fds{job="kat", instance="a"}', values: '90x100'}
      - {series: 'process_max_fds{job="kat", instance="a"}', values: '100x100'}
      - {series: 'kat_client_connections_free{job="kat", instance="a"}', values: '0x100'}
      - {series: 'kat_client_connections_max{job="kat", instance="a"}', values: '70x100'}
      - {series: 'kat_client_connections_free{job="kat", instance="b"}', values: '9x100'}
      - {series: 'kat_client_connections_max{job="kat", instance="b"}', values: '70x100'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 24m
        exp_samples:
          - {labels: '{alertname="KatAlarm"}', value: 1}
          - {labels: '{alertname="KatCertificateExpires"}', value: 1}
          - {labels: '{alertname="KatDatabaseNearQuota"}', value: 1}
          - {labels: '{alertname="KatLeaderChanges"}', value: 1}
          - {labels: '{alertname="KatNoBackup"}', value: 1}
          - {labels: '{alertname="KatNoLeader"}', value: 1}
          - {labels: '{alertname="KatNoRoomToCatchUp"}', value: 1}
          - {labels: '{alertname="KatOpenFiles"}', value: 2}
          - {labels: '{alertname="KatPrefixClosed"}', value: 1}
          - {labels: '{alertname="KatSlowSync"}', value: 1}

  # One member is down for more than a day, and then the others as well.
  - interval: 2m
    input_series:
      - {series: 'up{job="kat", instance="a"}', values: '1x780 0x60'}
      - {series: 'up{job="kat", instance="b"}', values: '1x9 0x831'}
      - {series: 'up{job="kat", instance="c"}', values: '1x780 0x60'}
      - {series: 'up{job="other", instance="d"}', values: '0x840'}
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x780 stale'}
      - {series: 'etcd_server_has_leader{job="kat", instance="b"}', values: '1x9 stale'}
      - {series: 'etcd_server_has_leader{job="kat", instance="c"}', values: '1x780 stale'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25h
        exp_samples:
          - {labels: '{alertname="KatMemberDown"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 27h
        exp_samples:
          - {labels: '{alertname="KatMemberDown"}', value: 3}
          - {labels: '{alertname="KatNoQuorum"}', value: 1}

  # Of three voters one is missing. Two learners do not make up for it.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="kat", instance="b"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="kat", instance="d"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="kat", instance="e"}', values: '1x30'}
      - {series: 'etcd_server_is_learner{job="kat", instance="d"}', values: '1x30'}
      - {series: 'etcd_server_is_learner{job="kat", instance="e"}', values: '1x30'}
      - {series: 'up{job="kat", instance="d"}', values: '1x30'}
      - {series: 'up{job="kat", instance="e"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="1"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="2"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="3"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="4"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="5"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KatToleratesNoFailure"}', value: 1}

  # Three voters tolerate a failure, although their learner is down.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="kat", instance="b"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="kat", instance="c"}', values: '1x30'}
      - {series: 'etcd_server_is_learner{job="kat", instance="d"}', values: '1x2 stale'}
      - {series: 'up{job="kat", instance="a"}', values: '1x30'}
      - {series: 'up{job="kat", instance="d"}', values: '1x2 0x28'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="1"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="2"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="3"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="4"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KatMemberDown"}', value: 1}

  # A voter has a leader, and applies nothing.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="kat", instance="b"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="kat", instance="c"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="1"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="2"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="3"}', values: '1x30'}
      - {series: 'etcd_server_proposals_committed_total{job="kat", instance="a"}', values: '50+9x30'}
      - {series: 'etcd_server_proposals_applied_total{job="kat", instance="a"}', values: '49+9x30'}
      - {series: 'etcd_server_proposals_applied_total{job="kat", instance="c"}', values: '7x30'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KatMemberBehind"}', value: 1}
          - {labels: '{alertname="KatToleratesNoFailure"}', value: 1}

  # All voters have a leader, but the nodes find that two cannot reach each other.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="kat", instance="b"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="kat", instance="c"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="1"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="2"}', values: '1x30'}
      - {series: 'etcd_network_known_peers{job="kat", instance="a", Remote="3"}', values: '1x30'}
      - {series: 'kat_cluster_voters{job="kat", instance="a"}', values: '3x30'}
      - {series: 'kat_cluster_has_quorum{job="kat", instance="a"}', values: '1x30'}
      - {series: 'kat_cluster_failures_tolerated{job="kat", instance="a"}', values: '0x30'}
      - {series: 'kat_cluster_health{job="kat", instance="a"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KatDegraded"}', value: 1}
          - {labels: '{alertname="KatToleratesNoFailure"}', value: 1}

  # One member uses most of its memory, one has a large index, one has no limit, and most of the
  # last one is its program.
  - interval: 1m
    input_series:
      - {series: 'kat_memory_limit_bytes{job="kat", instance="a"}', values: '100x30'}
      - {series: 'kat_memory_limit_bytes{job="kat", instance="b"}', values: '100x30'}
      - {series: 'kat_memory_limit_bytes{job="kat", instance="c"}', values: '0x30'}
      - {series: 'process_resident_memory_bytes{job="kat", instance="a"}', values: '81x30'}
      - {series: 'process_resident_memory_bytes{job="kat", instance="b"}', values: '70x30'}
      - {series: 'process_resident_memory_bytes{job="kat", instance="c"}', values: '900x30'}
      - {series: 'kat_memory_limit_bytes{job="kat", instance="d"}', values: '100x30'}
      - {series: 'process_resident_memory_bytes{job="kat", instance="d"}', values: '90x30'}
      - {series: 'kat_memory_used_bytes{job="kat", instance="d"}', values: '40x30'}
      - {series: 'kat_memory_index_bytes{job="kat", instance="b"}', values: '51x30'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KatMemory"}', value: 2}

  # The leader stays, but too few voters replicate.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x30'}
      - {series: 'kat_cluster_has_quorum{job="kat", instance="a"}', values: '0x30'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KatNoQuorum"}', value: 1}

  # One member was repaired, and the repair of another does not end.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x30'}
      - {series: 'kat_repairs_last_day{job="kat", instance="a"}', values: '1x30'}
      - {series: 'kat_repair_active{job="kat", instance="a"}', values: '0x30'}
      - {series: 'kat_repair_active{job="kat", instance="b"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="KatRepairStuck"}', value: 1}
          - {labels: '{alertname="KatRepaired"}', value: 1}

  # The scrub of one member has found damage, and that of another never completes.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x200'}
      - {series: 'kat_scrub_problems{job="kat", instance="a"}', values: '1x200'}
      - {series: 'kat_scrub_dropped_segment{job="kat", instance="a"}', values: '1x200'}
      - {series: 'kat_scrub_incomplete{job="kat", instance="b"}', values: '1x200'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 190m
        exp_samples:
          - {labels: '{alertname="KatNoScrub"}', value: 1}
          - {labels: '{alertname="KatScrubDroppedSegment"}', value: 1}
          - {labels: '{alertname="KatScrubProblem"}', value: 1}

  # An archive falls behind, gets a gap, and fails its verification.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x200'}
      - {series: 'kat_archive_writer{job="kat", instance="a"}', values: '1x200'}
      - {series: 'kat_archive_lag_seconds{job="kat", instance="a"}', values: '0+60x200'}
      - {series: 'kat_archive_gaps{job="kat", instance="a"}', values: '0x170 1x30'}
      - {series: 'kat_archive_verify_failed{job="kat", instance="a"}', values: '1x200'}
      - {series: 'kat_archive_verify_timestamp_seconds{job="kat", instance="a"}', values: '-200000x200'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 190m
        exp_samples:
          - {labels: '{alertname="KatArchiveBehind"}', value: 1}
          - {labels: '{alertname="KatArchiveGap"}', value: 1}
          - {labels: '{alertname="KatArchiveNotVerified"}', value: 1}
          - {labels: '{alertname="KatArchiveVerifyFailed"}', value: 1}

  # The leader sees a learner fall behind after ten minutes.
  - interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kat", instance="a"}', values: '1x20'}
      - {series: 'kat_learner_lag_seconds{job="kat", instance="a"}', values: '3x10 60+60x9'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="KatLearnerBehind"}', value: 1}
