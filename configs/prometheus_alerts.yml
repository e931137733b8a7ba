# Alert rules for the metrics of `elastic-train dashboard`. Name this file under `rule_files` in prometheus.yml.
# The thresholds suit a run of days that syncs every few minutes: change them in your copy.
groups:
  - name: elastic_train
    rules:
      - alert: ElasticTrainRunFailed
        expr: |
          elastic_train_run{status="failed"}
          or (elastic_train_run{status="running"} and ignoring (name, status) elastic_train_up == 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Run {{ $labels.name }} has failed, or its controller is gone."
          runbook: docs/operations.md#alerts

      # A run's own dashboard ends with the run, mostly before a scrape has seen the result.
      # So a run that was about to finish does not count.
      - alert: ElasticTrainEndpointGone
        expr: |
          last_over_time(elastic_train_up[1h]) == 1
          unless elastic_train_up
          unless last_over_time(elastic_train_time_left_seconds[1h]) < 120
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The dashboard at {{ $labels.instance }} stopped answering before its run was finished."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainNoProgress
        expr: elastic_train_sync_age_seconds > 30 * 60 and elastic_train_up == 1
        labels: {severity: critical}
        annotations:
          summary: "The run at {{ $labels.instance }} has committed no outer step for 30 minutes."
          runbook: docs/operations.md#alerts

      # Only NaN differs from itself. The log has NaN for infinity too.
      - alert: ElasticTrainLossNotFinite
        expr: elastic_train_loss != elastic_train_loss and elastic_train_up == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The loss of the run at {{ $labels.instance }} is not finite."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainLossSpiked
        expr: increase(elastic_train_loss_spikes_total[1h]) > 0 and elastic_train_up == 1
        labels: {severity: warning}
        annotations:
          summary: "The loss of all replicas of the run at {{ $labels.instance }} has spiked within the last hour."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainReplicaDown
        expr: |
          sum without (state) (elastic_train_replica_state{state=~"PENDING|STARTING|JOINING|HEALING|BACKOFF"}) == 1
          and ignoring (replica) elastic_train_up == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.replica }} has been out of the averaging for 30 minutes."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainReplicaSlow
        expr: increase(elastic_train_slowdowns_total[1h]) > 0 and elastic_train_up == 1
        labels: {severity: warning}
        annotations:
          summary: "A replica of the run at {{ $labels.instance }} has become slow within the last hour."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainReplicaRetired
        expr: elastic_train_replica_retired == 1 and ignoring (replica) elastic_train_up == 1
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.replica }} was given up, and the run goes on without it."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainFrequentFailures
        expr: |
          sum without (cause) (increase(elastic_train_failures_total{cause!="preempted"}[1h])) > 5.5
          and elastic_train_up == 1
        labels: {severity: warning}
        annotations:
          summary: "The run at {{ $labels.instance }} had 6 or more failures within an hour."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainCheckpointStale
        expr: elastic_train_unsaved_steps > 2 * elastic_train_checkpoint_interval_steps and elastic_train_up == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The run at {{ $labels.instance }} has missed two checkpoints."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainHostMemoryNearLimit
        expr: |
          elastic_train_replica_host_memory_used_bytes / elastic_train_replica_host_memory_limit_bytes > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Over 90% of the memory of replica {{ $labels.replica }} on {{ $labels.host }} is in use."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainAcceleratorMemoryNearLimit
        expr: |
          elastic_train_replica_accelerator_memory_used_bytes / elastic_train_replica_accelerator_memory_limit_bytes
          > 0.98
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Over 98% of an accelerator's memory of replica {{ $labels.replica }} on {{ $labels.host }} is in use."
          runbook: docs/operations.md#alerts

      - alert: ElasticTrainDiskNearlyFull
        expr: |
          min without (replica, host) (elastic_train_replica_disk_free_bytes / elastic_train_replica_disk_size_bytes)
          < 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Less than 5% of the disk of the run at {{ $labels.instance }} is free."
          runbook: docs/operations.md#alerts
