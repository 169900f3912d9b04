# Unit tests for `promtool test rules`: the alerts whose faults check.py does not cause, and the
# forecast and the anomaly detection over their real durations.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: capacity forecast
    interval: 1m
    input_series:
      # Full after three days, full after twenty days, and idle after a bulk load of half an hour.
      - { series: 'stria_volume_free_bytes{job="stria", instance="fast"}', values: "43200-10x600" }
      - { series: 'stria_volume_free_bytes{job="stria", instance="slow"}', values: "43200-1.5x600" }
      - { series: 'stria_volume_free_bytes{job="stria", instance="bulk"}', values: "49000x300 49000-1000x30 19000x270" }
      - { series: 'stria_volume_bytes{job="stria", instance="fast"}', values: "100000x600" }
      - { series: 'stria_volume_bytes{job="stria", instance="slow"}', values: "100000x600" }
      - { series: 'stria_volume_bytes{job="stria", instance="bulk"}', values: "100000x600" }
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[10h]))
        eval_time: 10h
        exp_samples: [{ labels: '{alertname="StriaCapacityForecast", instance="fast"}', value: 1 }]

  - name: latency anomaly
    interval: 1m
    input_series:
      # Flushes that slow down after three hours, and flushes that have always been slow.
      - { series: 'stria_request_phase_seconds_bucket{job="stria", instance="new", phase="wal", le="0.01"}', values: "0+600x180 108000x60" }
      - { series: 'stria_request_phase_seconds_bucket{job="stria", instance="new", phase="wal", le="0.25"}', values: "0+600x240" }
      - { series: 'stria_request_phase_seconds_bucket{job="stria", instance="new", phase="wal", le="+Inf"}', values: "0+600x240" }
      - { series: 'stria_request_phase_seconds_count{job="stria", instance="new", phase="wal"}', values: "0+600x240" }
      - { series: 'stria_request_phase_seconds_bucket{job="stria", instance="old", phase="wal", le="0.01"}', values: "0x240" }
      - { series: 'stria_request_phase_seconds_bucket{job="stria", instance="old", phase="wal", le="0.25"}', values: "0+600x240" }
      - { series: 'stria_request_phase_seconds_bucket{job="stria", instance="old", phase="wal", le="+Inf"}', values: "0+600x240" }
      - { series: 'stria_request_phase_seconds_count{job="stria", instance="old", phase="wal"}', values: "0+600x240" }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS[3h])', eval_time: 3h, exp_samples: [] }
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[4h]))
        eval_time: 4h
        exp_samples: [{ labels: '{alertname="StriaLatencyAnomaly", instance="new"}', value: 1 }]

  - name: diverged metadata
    interval: 1m
    input_series:
      # A difference that remains, and one that a majority repairs.
      - { series: 'stria_metadata_diverged_drives{job="stria", instance="mirror"}', values: "1x20" }
      - { series: 'stria_metadata_diverged_drives{job="stria", instance="cluster"}', values: "0 1 0x18" }
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="StriaCorruption", instance="mirror"}', value: 1 }]

  - name: unreachable drives
    interval: 1m
    input_series:
      # A link that stays broken, one that heals, and a host without a quorum.
      - { series: 'stria_unreachable_drives{job="stria", instance="broken", core="0"}', values: "1x10" }
      - { series: 'stria_unreachable_drives{job="stria", instance="healed", core="0"}', values: "0 1 0x8" }
      - { series: 'stria_unreachable_drives{job="stria", instance="alone", core="0"}', values: "2x10" }
      - { series: 'stria_cluster_has_leader{job="stria", instance="broken"}', values: "1x10" }
      - { series: 'stria_cluster_has_leader{job="stria", instance="healed"}', values: "1x10" }
      - { series: 'stria_cluster_has_leader{job="stria", instance="alone"}', values: "0x10" }
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[10m]))
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="StriaDriveUnreachable", instance="broken"}', value: 1 }]

  - name: saturated cores and slow drives
    interval: 1m
    input_series:
      - { series: 'stria_core_cpu_seconds_total{job="stria", instance="busy", core="0"}', values: "0+57x60" }
      - { series: 'stria_core_cpu_seconds_total{job="stria", instance="half", core="0"}', values: "0+60x60" }
      - { series: 'stria_core_cpu_seconds_total{job="stria", instance="half", core="1"}', values: "0+6x60" }
      - { series: 'stria_cluster_drive_slow{job="stria", instance="busy", drive_id="1"}', values: "1x60" }
      - { series: 'stria_cluster_drive_slow{job="stria", instance="busy", drive_id="2"}', values: "1x5 0x55" }
    promql_expr_test:
      - expr: count by (alertname, instance, drive_id) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="StriaCoresSaturated", instance="busy"}', value: 1 }
          - { labels: '{alertname="StriaDriveSlow", drive_id="1"}', value: 1 }

  - name: snapshot schedules
    interval: 1m
    input_series:
      # Snapshots that come five minutes late, that have stopped, that never began, and a manual one.
      - { series: 'stria_bucket_snapshot_interval_seconds{job="stria", bucket="late"}', values: "3600x120" }
      - { series: 'stria_bucket_snapshot_interval_seconds{job="stria", bucket="stopped"}', values: "3600x120" }
      - { series: 'stria_bucket_snapshot_interval_seconds{job="stria", bucket="never"}', values: "3600x120" }
      - { series: 'stria_bucket_newest_snapshot_timestamp_seconds{job="stria", bucket="late"}', values: "0x64 3900x55" }
      - { series: 'stria_bucket_newest_snapshot_timestamp_seconds{job="stria", bucket="stopped"}', values: "0x120" }
      - { series: 'stria_bucket_newest_snapshot_timestamp_seconds{job="stria", bucket="manual"}', values: "0x120" }
    promql_expr_test:
      - expr: count by (alertname, bucket) (count_over_time(ALERTS{alertstate="firing"}[2h]))
        eval_time: 2h
        exp_samples:
          - { labels: '{alertname="StriaSnapshotsStalled", bucket="never"}', value: 1 }
          - { labels: '{alertname="StriaSnapshotsStalled", bucket="stopped"}', value: 1 }

  - name: host certificates
    interval: 1m
    input_series:
      - { series: 'stria_host_certificate_expiry_timestamp_seconds{job="stria", instance="week"}', values: "604800x60" }
      - { series: 'stria_host_certificate_expiry_timestamp_seconds{job="stria", instance="month"}', values: "2592000x60" }
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="StriaHostCertificateExpiring", instance="week"}', value: 1 }
