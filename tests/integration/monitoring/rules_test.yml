# For `promtool test rules`: node a is healthy, and node b has every problem from minute 2 on.
rule_files: [../../../deploy/prometheus/seqsync.rules.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="seqsync",instance="a"}', values: 1x10}
      - {series: 'up{job="seqsync",instance="b"}', values: 1 1 0x8}
      - {series: 'up{job="other",instance="b"}', values: 0x10}
      - {series: 'seqsync_peer_up{instance="a",peer="b"}', values: 1 1 0x8}
      - {series: 'seqsync_peer_up{instance="c",peer="b"}', values: 1x10}
      - {series: 'seqsync_peer_up{instance="c",peer="a"}', values: 1x10}
      - {series: 'seqsync_peer_data_reachable{instance="a",peer="b"}', values: 1 1 0x8}
      - {series: 'seqsync_peer_data_reachable{instance="b",peer="a"}', values: 1x10}
      - {series: 'seqsync_job_stalled{instance="a",job_name="good"}', values: 0x10}
      - {series: 'seqsync_job_stalled{instance="a",job_name="bad"}', values: 0 0 1x8}
      - {series: 'seqsync_job_stalled{instance="b",job_name="bad"}', values: 0 0 1x8}
      - {series: 'seqsync_arena_used_bytes{instance="a"}', values: 85x10}
      - {series: 'seqsync_arena_used_bytes{instance="b"}', values: 0 0 95x8}
      - {series: 'seqsync_arena_limit_bytes{instance="a"}', values: 100x10}
      - {series: 'seqsync_arena_limit_bytes{instance="b"}', values: 100x10}
      - {series: 'seqsync_checksum_errors_total{instance="a"}', values: 7x10}
      - {series: 'seqsync_checksum_errors_total{instance="b"}', values: 0 0 1x8}
      - {series: 'seqsync_health{instance="a"}', values: 0x10}
      - {series: 'seqsync_health{instance="b"}', values: 0 0 1x8}
      - {series: 'seqsync_job_info{instance="a",job_name="good",state="running"}', values: 1x10}
      - {series: 'seqsync_job_info{instance="a",job_name="late",state="forming"}', values: _ _ 1x8}
      - {series: 'seqsync_rejected_frames_total{instance="a"}', values: 7x10}
      - {series: 'seqsync_rejected_frames_total{instance="b"}', values: 0 0 1x8}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 1m, exp_samples: []}
      - expr: count by (alertname, instance, peer, job_name) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SeqsyncDaemonDown",instance="b"}', value: 1}
          - {labels: '{alertname="SeqsyncPeerDown",peer="b"}', value: 1}
          - {labels: '{alertname="SeqsyncDataPortUnreachable",instance="a",peer="b"}', value: 1}
          - {labels: '{alertname="SeqsyncJobStalled",job_name="bad"}', value: 1}
          - {labels: '{alertname="SeqsyncArenaNearlyFull",instance="b"}', value: 1}
          - {labels: '{alertname="SeqsyncChecksumErrors",instance="b"}', value: 1}
          - {labels: '{alertname="SeqsyncUnhealthy",instance="b"}', value: 1}
          - {labels: '{alertname="SeqsyncJobWaiting",job_name="late"}', value: 1}
          - {labels: '{alertname="SeqsyncRejectedFrames",instance="b"}', value: 1}
    alert_rule_test:
      - eval_time: 8m
        alertname: SeqsyncArenaNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations: {summary: The arena of b is 95% full}
