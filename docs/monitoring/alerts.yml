# Alerts for Prometheus. docs/deployment/monitoring.md explains how to use them, and what to do after each one.
# An expression keeps the label `job`, so that one Prometheus can watch several clusters.
groups:
  - name: raftd
    rules:
      - alert: RaftdNodeDown
        expr: up{job=~"raftd.*"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"

      - alert: RaftdNoLeader
        expr: max by (job) (raftd_raft_has_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no leader, so it accepts no tasks"

      - alert: RaftdManyElections
        expr: max by (job) (changes(raftd_raft_term[15m])) > 3
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} had {{ $value }} elections in 15 minutes"

      - alert: RaftdFollowerLags
        expr: raftd_raft_follower_lag_entries > 5000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.follower }} lacks {{ $value }} log entries"

      - alert: RaftdDiskFull
        expr: raftd_disk_full == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "the disk of {{ $labels.instance }} is full"

      - alert: RaftdDiskAlmostFull
        expr: raftd_disk_free_bytes / raftd_disk_size_bytes < 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "the disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} free space"

      - alert: RaftdNodeUnhealthy
        expr: raftd_node_unhealthy == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} gets no tasks: {{ $labels.cause }}; fix its disk or installation"

      - alert: RaftdTooFewCopies
        expr: max by (job) (raftd_lacking_blobs{state="too_few_copies"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} blobs of {{ $labels.job }} have too few copies"

      - alert: RaftdBlobsLost
        expr: max by (job) (raftd_lacking_blobs{state="lost"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} blobs of {{ $labels.job }} are lost"

      - alert: RaftdSlowDisk
        expr: histogram_quantile(0.99, rate(raftd_log_fsync_seconds_bucket[5m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "writes to the log of {{ $labels.instance }} take up to {{ $value | humanizeDuration }}"

      - alert: RaftdSlowNode
        expr: raftd_event_loop_delay_seconds > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} answers up to {{ $value | humanizeDuration }} late"

      - alert: RaftdCertificateNotRenewed
        expr: >-
          raftd_certificate_end_timestamp_seconds - time()
          < (raftd_certificate_end_timestamp_seconds - raftd_certificate_start_timestamp_seconds) / 2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "the certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"

      - alert: RaftdNoTaskStarts
        expr: >-
          sum by (job) (raftd_queued_tasks) > 0
          and sum by (job) (raftd_tasks{state="running"}) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} tasks of {{ $labels.job }} wait, and none runs"

      - alert: RaftdManyTasksFail
        expr: >-
          sum by (job) (increase(raftd_tasks_ended_total{state="failed"}[15m]))
          > 10 + sum by (job) (increase(raftd_tasks_ended_total{state="succeeded"}[15m]))
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "more tasks of {{ $labels.job }} fail than succeed"
