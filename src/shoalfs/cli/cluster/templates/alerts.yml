# Alert rules for Prometheus. Give each cluster one job, with a name that begins with "shoal".
# The section "Alerts" of docs/operations/troubleshooting.md says what to do about each.
groups:
  - name: shoalfs
    rules:
      - alert: ShoalProcessDown
        expr: up{job=~"shoal.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
      - alert: ShoalNoLeader
        expr: max by (job) (shoal_raft_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The metadata service has no leader"
      - alert: ShoalMetadataNodeMissing
        expr: shoal_raft_voters_missing > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} metadata nodes do not answer the leader"
      - alert: ShoalFollowerBehind
        expr: shoal_raft_lag_entries > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Metadata node {{ $labels.follower }} is {{ $value }} log entries behind"
      - alert: ShoalFrequentElections
        expr: max by (job) (changes(shoal_raft_term[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "The metadata nodes hold frequent elections"
      - alert: ShoalMetadataNearlyFull
        expr: shoal_mds_store_used_bytes / shoal_mds_store_limit_bytes > 0.8 or shoal_mds_disk_free_bytes < 2 * 2^30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The metadata of {{ $labels.instance }} is nearly full"
      - alert: ShoalMetadataFull
        expr: shoal_mds_store_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The metadata of {{ $labels.instance }} is full"
      - alert: ShoalBackupFailing
        expr: shoal_backup_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write its metadata dumps"
      - alert: ShoalSnapshotMissed
        expr: shoal_snapshot_schedules_missed > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A schedule has missed its snapshot"
      - alert: ShoalOffSiteBackupOverdue
        expr: shoal_off_site_backups_overdue > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last off-site backup is too old"
      - alert: ShoalMirrorLate
        expr: max by (job, mirror, peer) (shoal_mirror_late) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The mirror {{ $labels.mirror }} with {{ $labels.peer }} is late"
      - alert: ShoalTargetDown
        expr: shoal_target_state{state="down"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Target {{ $labels.target }} on {{ $labels.node }} is down"
      - alert: ShoalTargetNearlyFull
        expr: shoal_target_used_bytes / shoal_target_capacity_bytes > 0.85
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Target {{ $labels.target }} on {{ $labels.node }} is {{ $value | humanizePercentage }} full"
      - alert: ShoalPoolNearlyFull
        expr: shoal_pool_nearly_full == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.pool }} is nearly full"
      - alert: ShoalDataUnreachable
        expr: shoal_groups_unreadable > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} placement groups have too few targets that are up"
      - alert: ShoalChunksLost
        expr: shoal_repair_lost_chunks > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} chunks have no readable copy"
      - alert: ShoalRepairStalled
        expr: shoal_repair_missing_chunks > 0 and rate(shoal_repair_copied_bytes_total[10m]) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} copies are missing, and re-replication makes no progress"
      - alert: ShoalDeletionHeld
        expr: shoal_deletion_held == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The deletion of chunks is suspended"
      - alert: ShoalScrubOverdue
        expr: time() - shoal_scrub_finished_timestamp_seconds > on (job, instance) group_left () 2 * shoal_scrub_period_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Target {{ $labels.target }} on {{ $labels.node }} was not verified for two periods"
      - alert: ShoalDiskFailed
        expr: shoal_disk_failed == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.path }} on {{ $labels.instance }} is out of service"
      - alert: ShoalDiskDamagesData
        expr: increase(shoal_disk_events_total{event="chunks_corrupt"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.path }} on {{ $labels.instance }} has returned damaged chunks"
      - alert: ShoalDiskSlow
        expr: rate(shoal_disk_call_seconds_sum[5m]) / rate(shoal_disk_call_seconds_count[5m]) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A {{ $labels.call }} of {{ $labels.path }} on {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
      - alert: ShoalPortTrouble
        expr: max by (job, port, state) (shoal_port_trouble) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The network port {{ $labels.port }} is {{ $labels.state }}"
      - alert: ShoalConnectionsRefused
        expr: increase(shoal_rpc_events_total{event="connections_refused"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no room for more connections"
      - alert: ShoalMountCutOff
        expr: shoal_mount_lease_seconds == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The mount {{ $labels.instance }} cannot reach the metadata leader"
      - alert: ShoalMountErrors
        expr: sum by (job, instance) (increase(shoal_mount_request_errors_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Programs get errors from the mount {{ $labels.instance }}"
      - alert: ShoalCertificateEnding
        expr: shoal_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "tls.{{ $labels.file }} of {{ $labels.instance }} expires within 30 days"
      - alert: ShoalCertificateUnusable
        expr: shoal_certificate_usable == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The TLS files of {{ $labels.instance }} cannot be used"
      - alert: ShoalReloadFailed
        expr: shoal_config_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has refused its changed configuration"
