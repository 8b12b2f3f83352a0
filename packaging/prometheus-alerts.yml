# Prometheus alert rules for nodes that are scraped by a job named `mutirao`. See docs/monitoring.md.
groups:
  - name: mutirao
    rules:
      - alert: MutiraoNodeDown
        expr: up{job="mutirao"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: "Check that the node runs, and that the token of Prometheus is still valid."
      - alert: MutiraoNoQuorum
        expr: mutirao_consensus_has_quorum == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority of its group."
          description: "Settings, locks and members cannot change. `mutirao member ls` shows which voters are missing."
      - alert: MutiraoNoLeader
        expr: mutirao_consensus_has_leader == 0 and mutirao_consensus_has_quorum == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a quorum but no leader."
          description: "Check the network between the masters, and their disks."
      - alert: MutiraoDiskUnhealthy
        expr: mutirao_disk_healthy == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Writes on {{ $labels.instance }} fail or are slow."
          description: "New jobs are refused or wait. The log of the node gives the cause."
      - alert: MutiraoDiskNearlyFull
        expr: >-
          mutirao_disk_free_bytes < 256 * 1024 * 1024
          or mutirao_disk_free_bytes < 10 * 1024 * 1024 * 1024 and predict_linear(mutirao_disk_free_bytes[6h], 24 * 3600) < 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has less than 256 MiB free, or will be full within a day."
          description: "Free space on the disk of its state directory. A full disk makes the node refuse jobs."
      - alert: MutiraoCredentialExpiresSoon
        expr: max by (job, kind, holder) (mutirao_credential_expires_soon) == 1
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} of {{ $labels.holder }} expires soon, or has expired."
          description: "Write a new token or certificate to its file; that needs no restart. `mutirao doctor` says when it expires."
      - alert: MutiraoLeaderChangesOften
        expr: increase(mutirao_consensus_leader_changes_total[15m]) > 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen more than 4 elections in 15 minutes."
          description: "Look for packet loss, slow disks or masters that lack CPU."
      - alert: MutiraoPeerTimeout
        expr: mutirao_peers{status="TIMEOUT"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A peer does not answer {{ $labels.instance }}."
          description: "`mutirao member ls` shows which one."
      - alert: MutiraoEventLoopSlow
        expr: histogram_quantile(0.99, rate(mutirao_event_loop_delay_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} handles deadlines more than 100 ms late."
          description: "Heartbeats and elections are delayed too. Give the node more CPU or less traffic."
      - alert: MutiraoServiceDown
        expr: >-
          (mutirao_service_instances_ready == 0 and mutirao_service_instances_wanted > 0)
          and on (instance) mutirao_consensus_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No instance of {{ $labels.service }} is ready."
          description: "`mutirao why {{ $labels.service }}` gives the cause."
      - alert: MutiraoServiceLacksInstances
        expr: >-
          mutirao_service_instances_ready < mutirao_service_instances_wanted
          and on (instance) mutirao_consensus_is_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} has had fewer instances than it should for 5 minutes."
          description: "`mutirao why {{ $labels.service }}` gives the cause."
      - alert: MutiraoServiceRestartsOften
        expr: sum without (instance) (increase(mutirao_service_restarts_total[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "Instances of {{ $labels.service }} have failed more than 3 times in 15 minutes."
          description: "`mutirao app logs {{ $labels.service }}` shows their output."
      - alert: MutiraoServiceRolledBack
        expr: sum without (instance) (increase(mutirao_service_rollbacks_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "An update of {{ $labels.service }} was rolled back."
          description: "The previous revision runs. `mutirao why {{ $labels.service }}` gives the cause."
      - alert: MutiraoSaturated
        expr: mutirao_load_saturated == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been saturated for 10 minutes."
          description: "Add workers. `mutirao why` explains why it does not borrow more."
      - alert: MutiraoJobWaitsLong
        expr: mutirao_oldest_job_age_seconds > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A job on {{ $labels.instance }} has waited for more than 10 minutes."
          description: "Check that a worker offers its service."
      - alert: MutiraoQueueNearlyFull
        expr: >-
          sum without (service, state) (mutirao_jobs{state=~"DELAYED|QUEUED|RUNNING"}) / mutirao_queue_max_jobs > 0.9
          or mutirao_queue_bytes / mutirao_queue_max_bytes > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The queue of {{ $labels.instance }} is more than 90 % full."
          description: "A full queue refuses jobs. Add workers, or raise --max-jobs or --max-bytes."
      - alert: MutiraoJobsBuried
        expr: mutirao_jobs{state="BURIED"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has buried jobs of {{ $labels.service }}."
          description: "They do not run until somebody retries them. `mutirao job ls --status buried` lists them."
      - alert: MutiraoHttpErrors
        expr: >-
          sum without (route, code) (rate(mutirao_http_requests_total{code=~"5.."}[5m]))
          / sum without (route, code) (rate(mutirao_http_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "More than 5 % of the HTTP requests to {{ $labels.instance }} fail with 5xx."
          description: "mutirao_errors_total shows the causes."
