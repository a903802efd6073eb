# Alerts for Prometheus, which scrapes the brokers as the job `logmill`. A page wakes somebody; a ticket can wait until
# the morning.
groups:
  - name: logmill
    rules:
      - alert: LogmillDown
        expr: up{job="logmill"} == 0 or logmill_ready == 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} is not in service"
          runbook_url: broker/docs/operations/troubleshooting.md#logmilldown

      - alert: LogmillDiskFull
        expr: logmill_disk_level > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} refuses records, because its disk is full"
          runbook_url: broker/docs/operations/troubleshooting.md#logmilldiskfull

      - alert: LogmillDiskFilling
        expr: predict_linear(logmill_disk_free_bytes[6h], 3 * 86400) < 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within 3 days"
          runbook_url: broker/docs/operations/troubleshooting.md#logmilldiskfilling

      - alert: LogmillMemoryBudget
        expr: logmill_budget_usage_ratio > 0.75
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "A topic, deployment or token on {{ $labels.instance }} is near its share of {{ $labels.budget }}"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillmemorybudget

      - alert: LogmillCorruption
        expr: logmill_corruptions > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} has damaged records"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillcorruption

      - alert: LogmillConsumerBehind
        expr: logmill_deployment_lag_seconds > 900
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.deployment }} has not handled a record for {{ $value | humanizeDuration }}"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillconsumerbehind

      - alert: LogmillRecordsLost
        expr: logmill_deployment_lost_partitions > 0
        labels: { severity: page }
        annotations:
          summary: "Retention has removed records that {{ $labels.deployment }} had not processed"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillrecordslost

      - alert: LogmillRetentionHeld
        expr: logmill_deployment_held_records > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} records stay beyond their retention until {{ $labels.deployment }} has processed them"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillretentionheld

      # A slow deployment frees some room now and then, so the topic need not be full at every scrape.
      - alert: LogmillTopicFull
        expr: avg_over_time(logmill_deployment_full_partitions[5m]) > 0.5
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "A topic rejects producers until {{ $labels.deployment }} catches up"
          runbook_url: broker/docs/operations/troubleshooting.md#logmilltopicfull

      - alert: LogmillWatermarkHeld
        expr: logmill_deployment_stalled_lanes > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The watermark of {{ $labels.deployment }} is held, so its windows do not close"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillwatermarkheld

      - alert: LogmillDeadLetters
        expr: logmill_open_dead_letters > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} dead letters on {{ $labels.instance }} wait for a decision"
          runbook_url: broker/docs/operations/troubleshooting.md#logmilldeadletters

      - alert: LogmillDeletionDeadline
        expr: logmill_deletion_deadline_at_risk > 0
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "Deleted data may stay on {{ $labels.instance }} beyond its deadline"
          runbook_url: broker/docs/operations/troubleshooting.md#logmilldeletiondeadline

      - alert: LogmillForwardingFails
        expr: logmill_forwarding_failing_queues > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.instance }} cannot forward records to another shard"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillforwardingfails

      - alert: LogmillSlowAcks
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(logmill_ack_seconds_bucket[10m]))) > 1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "Producers wait {{ $value | humanizeDuration }} for {{ $labels.instance }}"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillslowacks

      - alert: LogmillCertificateExpires
        expr: logmill_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 7 days"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillcertificateexpires

      # Only the owner of shard 0 makes backups. The others report 0 for both metrics.
      - alert: LogmillBackupOld
        expr: logmill_backup_age_seconds > 2 * logmill_backup_interval_seconds
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} has made no backup for {{ $value | humanizeDuration }}"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillbackupold

      - alert: LogmillBackupFails
        expr: logmill_backup_failing > 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "The scheduled backups of {{ $labels.instance }} fail"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillbackupfails

      # A single error leaves the window before the alert fires.
      - alert: LogmillStoreErrors
        expr: sum by (instance) (rate(logmill_store_errors_total[5m])) > 0
        for: 10m
        labels: { severity: page }
        annotations:
          summary: "Requests of {{ $labels.instance }} to the object store keep failing"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillstoreerrors

      - alert: LogmillStoreSlow
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(logmill_store_request_seconds_bucket[5m]))) > 1
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.instance }} waits {{ $value | humanizeDuration }} for the object store"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillstoreslow

      - alert: LogmillUnownedShards
        expr: max by (job) (logmill_cluster_unowned_shards) > 0
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "No broker owns {{ $value }} of the shards"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillunownedshards

      # A group that is catching up needs no attention.
      - alert: LogmillGroupBehind
        expr: logmill_group_lag_records > 10000 and deriv(logmill_group_lag_records[15m]) >= 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "The group {{ $labels.group }} is {{ $value }} records behind on {{ $labels.topic }}, and not catching up"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillgroupbehind

      - alert: LogmillRequestsWaiting
        expr: logmill_deployment_waiting_requests > 100 and deriv(logmill_deployment_waiting_requests[15m]) >= 0
        for: 15m
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} HTTP requests of {{ $labels.deployment }} are waiting"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillrequestswaiting

      - alert: LogmillPanics
        expr: increase(logmill_task_panics_total[1h]) > 0
        labels: { severity: ticket }
        annotations:
          summary: "A task of {{ $labels.instance }} has panicked"
          runbook_url: broker/docs/operations/troubleshooting.md#logmillpanics
