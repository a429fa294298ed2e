# Alert rules for seqsync. They expect the scrape job to be named "seqsync". See docs/cluster/monitoring.md.
groups:
  - name: seqsync
    rules:
      - alert: SeqsyncDaemonDown
        expr: up{job="seqsync"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "seqsyncd on {{ $labels.instance }} does not answer; run seqctl doctor there"

      - alert: SeqsyncUnhealthy
        expr: seqsync_health > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a problem; run seqctl status there"

      # One alert for each peer, however many nodes miss it.
      - alert: SeqsyncPeerDown
        expr: min by (job, peer) (seqsync_peer_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.peer }} is down for at least one node; see seqctl nodes"

      - alert: SeqsyncDataPortUnreachable
        expr: seqsync_peer_data_reachable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach a data port of {{ $labels.peer }}"

      # A run under SEQSYNC_SPLIT does not count as stalled while it validates or is suspended.
      - alert: SeqsyncJobStalled
        expr: max by (job, job_name) (seqsync_job_stalled) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.job_name }} is stalled; seqctl jobs names the rank it waits for"

      - alert: SeqsyncJobWaiting
        expr: max by (job, job_name) (seqsync_job_info{state="forming"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Job {{ $labels.job_name }} waits to form; seqctl jobs names what it waits for"

      - alert: SeqsyncRejectedFrames
        expr: increase(seqsync_rejected_frames_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected messages; compare the nodes' versions and member lists"

      - alert: SeqsyncArenaNearlyFull
        expr: seqsync_arena_used_bytes / seqsync_arena_limit_bytes > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The arena of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"

      - alert: SeqsyncChecksumErrors
        expr: increase(seqsync_checksum_errors_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} received damaged messages; check its network hardware"
