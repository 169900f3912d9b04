# Prometheus rules for Stria. docs/how-to/runbook.md has an entry for each alert.
#
# Scrape each cluster as one job, whose name starts with "stria".
# tools/monitoring/check.py runs these rules 60 times as fast. Write durations in minutes, hours or
# days, and a number of seconds as a product that ends in "* 60".
groups:
  - name: stria-recording
    rules:
      - record: stria:volume_free_ratio
        expr: min by (job, instance, drive) (stria_volume_free_bytes / stria_volume_bytes)
      - record: stria:core_utilization
        expr: avg by (job, instance) (rate(stria_core_cpu_seconds_total[5m]))
      - record: stria:phase_seconds:p99
        expr: |
          histogram_quantile(0.99, sum by (job, instance, phase, le) (
            rate(stria_request_phase_seconds_bucket{phase=~"storage|ring|disk|wal|replication"}[5m])))
          and sum by (job, instance, phase) (rate(stria_request_phase_seconds_count[5m])) > 1

  - name: stria-availability
    rules:
      - alert: StriaDown
        expr: up{job=~"stria.*"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not respond to Prometheus"
          runbook: docs/how-to/runbook.md#striadown
      - alert: StriaServerErrors
        expr: |
          sum by (job, instance) (rate(stria_requests_total{outcome="server_error"}[5m]))
            > 0.01 * sum by (job, instance) (rate(stria_requests_total[5m]))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "More than 1 % of the requests to {{ $labels.instance }} fail"
          runbook: docs/how-to/runbook.md#striaservererrors
      - alert: StriaThrottling
        expr: |
          sum by (job, instance) (rate(stria_requests_total{outcome="slow_down"}[5m]))
            > 0.05 * sum by (job, instance) (rate(stria_requests_total[5m]))
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} turns away more than 5 % of its requests"
          runbook: docs/how-to/runbook.md#striathrottling

  - name: stria-cluster
    rules:
      - alert: StriaClusterDriveDown
        expr: max by (job, drive_id, host, drive) (stria_cluster_drive_up) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.host }}:{{ $labels.drive }} (id {{ $labels.drive_id }}) is down"
          runbook: docs/how-to/runbook.md#striaclusterdrivedown
      - alert: StriaDriveDown
        expr: stria_drive_up == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} is out of service"
          runbook: docs/how-to/runbook.md#striadrivedown
      - alert: StriaNoLeader
        expr: max by (job) (stria_cluster_has_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no Raft leader"
          runbook: docs/how-to/runbook.md#strianoleader
      - alert: StriaPgsUnavailable
        expr: min by (job) (stria_cluster_pgs_unavailable) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} placement groups cannot serve requests"
          runbook: docs/how-to/runbook.md#striapgsunavailable
      - alert: StriaDriveUnreachable
        # Without a leader, drives that have stopped are not marked down.
        expr: max by (job, instance) (stria_unreachable_drives) > 0 and on (job, instance) stria_cluster_has_leader == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach drives that are up"
          runbook: docs/how-to/runbook.md#striadriveunreachable
      - alert: StriaPgsDegraded
        expr: min by (job) (stria_cluster_pgs_degraded) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} placement groups lack replicas"
          runbook: docs/how-to/runbook.md#striapgsdegraded
      - alert: StriaNoFailureMargin
        expr: max by (job) (stria_cluster_failures_tolerated{domain="drive", of="service"}) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "One more failed drive would interrupt the service"
          runbook: docs/how-to/runbook.md#strianofailuremargin
      - alert: StriaErasureAtRisk
        expr: max by (job, margin) (stria_erasure_object_bytes{margin=~"0|-1"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Erasure-coded objects have no spare fragment (margin {{ $labels.margin }})"
          runbook: docs/how-to/runbook.md#striaerasureatrisk
      - alert: StriaDriveSlow
        expr: max by (job, drive_id, host, drive) (stria_cluster_drive_slow) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.host }}:{{ $labels.drive }} (id {{ $labels.drive_id }}) is slow"
          runbook: docs/how-to/runbook.md#striadriveslow
      - alert: StriaClockWrong
        expr: max by (job, host) (stria_cluster_drive_clock_wrong) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.host }} is wrong"
          runbook: docs/how-to/runbook.md#striaclockwrong

  - name: stria-integrity
    rules:
      - alert: StriaCorruption
        expr: >-
          sum by (job, instance, drive) (stria_corruptions + stria_pgs_needing_repair + stria_anti_entropy_inconsistent_pgs) > 0
          or sum by (job, instance, drive) (stria_packs_inconsistent) > 0
          or sum by (job, instance) (stria_metadata_diverged_drives) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}{{ with $labels.drive }} ({{ . }}){{ end }} has corrupt data that it cannot repair"
          runbook: docs/how-to/runbook.md#striacorruption
      - alert: StriaWriteErrors
        expr: sum by (job, instance, drive) (increase(stria_write_errors_total[10m]) + stria_log_failed + stria_volume_missing) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A drive of {{ $labels.instance }}{{ with $labels.drive }} ({{ . }}){{ end }} is failing"
          runbook: docs/how-to/runbook.md#striawriteerrors

  - name: stria-capacity
    rules:
      - alert: StriaVolumeFull
        expr: sum by (job, instance, drive) (stria_volume_full) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}{{ with $labels.drive }} ({{ . }}){{ end }} rejects new objects for lack of space"
          runbook: docs/how-to/runbook.md#striavolumefull
      - alert: StriaVolumeNearlyFull
        expr: stria:volume_free_ratio < 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A volume of {{ $labels.instance }}{{ with $labels.drive }} ({{ . }}){{ end }} has {{ $value | humanizePercentage }} free"
          runbook: docs/how-to/runbook.md#striavolumenearlyfull
      - alert: StriaCapacityForecast
        expr: |
          stria:volume_free_ratio < 0.5
          and predict_linear(stria:volume_free_ratio[6h], 4 * 24 * 60 * 60) < 0
          and deriv(stria:volume_free_ratio[1h]) < 0
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: "A volume of {{ $labels.instance }}{{ with $labels.drive }} ({{ . }}){{ end }} will be full within four days"
          runbook: docs/how-to/runbook.md#striacapacityforecast
      - alert: StriaQuotaNearlyFull
        expr: |
          max by (job, resource) (stria_quota_used_bytes / stria_quota_bytes) > 0.9
          or max by (job, resource) (stria_quota_used_objects / stria_quota_objects) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.resource }} has used {{ $value | humanizePercentage }} of its quota"
          runbook: docs/how-to/runbook.md#striaquotanearlyfull

  - name: stria-performance
    rules:
      - alert: StriaLatencyAnomaly
        expr: |
          stria:phase_seconds:p99 > 0.1
          and stria:phase_seconds:p99 > 4 * quantile_over_time(0.5, stria:phase_seconds:p99[1d] offset 30m)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Waits for {{ $labels.phase }} on {{ $labels.instance }} are four times as long as usual"
          runbook: docs/how-to/runbook.md#strialatencyanomaly
      - alert: StriaCoresSaturated
        expr: stria:core_utilization > 0.85
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The cores of {{ $labels.instance }} are {{ $value | humanizePercentage }} busy"
          runbook: docs/how-to/runbook.md#striacoressaturated

  - name: stria-services
    rules:
      - alert: StriaRemoteDown
        expr: max by (job, remote) (stria_remote_up) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Requests to remote {{ $labels.remote }} fail"
          runbook: docs/how-to/runbook.md#striaremotedown
      - alert: StriaTierSegmentMissing
        expr: sum by (job) (increase(stria_tier_missing_segments_total[2h])) > 0
        labels: { severity: critical }
        annotations:
          summary: "A cold tier has lost segments, and their objects are unreadable"
          runbook: docs/how-to/runbook.md#striatiersegmentmissing
      - alert: StriaSnapshotsStalled
        expr: |
          max by (job, bucket) (stria_bucket_snapshot_interval_seconds)
          unless max by (job, bucket) (
            time() - stria_bucket_newest_snapshot_timestamp_seconds < stria_bucket_snapshot_interval_seconds)
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The schedule of {{ $labels.bucket }} has missed a snapshot"
          runbook: docs/how-to/runbook.md#striasnapshotsstalled
      - alert: StriaQueueLag
        expr: max by (job, kind, bucket, remote) (stria_outbox_oldest_seconds) > 15 * 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.kind }} queue of {{ $labels.bucket }} for {{ $labels.remote }} is {{ $value | humanizeDuration }} behind"
          runbook: docs/how-to/runbook.md#striaqueuelag
      - alert: StriaQueueFailedJobs
        expr: sum by (job, kind, bucket, remote) (stria_outbox_failed) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.remote }} has rejected {{ $value }} jobs of {{ $labels.bucket }}"
          runbook: docs/how-to/runbook.md#striaqueuefailedjobs
      - alert: StriaEventsLost
        expr: sum by (job, bucket, remote) (increase(stria_outbox_dropped_total{kind="event"}[10m])) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Events of {{ $labels.bucket }} for {{ $labels.remote }} are being dropped"
          runbook: docs/how-to/runbook.md#striaeventslost
      - alert: StriaSiteDown
        expr: max by (job, site) (stria_site_up) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Site {{ $labels.site }} does not respond"
          runbook: docs/how-to/runbook.md#striasitedown
      - alert: StriaAuditLogDropped
        expr: increase(stria_audit_log_dropped_total[10m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is losing lines of its audit log"
          runbook: docs/how-to/runbook.md#striaauditlogdropped
      - alert: StriaHostCertificateExpiring
        expr: stria_host_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The host certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/how-to/runbook.md#striahostcertificateexpiring
