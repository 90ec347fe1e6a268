# Prometheus alerting rules for one ring, whose nodes are all scraped by the job "dynamo".
# Gateways must be scraped by another job.
# The thresholds assume the default settings.
# Each runbook is the command that prints its section of the manual. See `dynamo docs metrics#alerts`.
groups:
  - name: dynamo
    rules:
      # All nodes agree about a node that has stopped. In a network partition they disagree, or, if
      # the sides have the same size, each reaches fewer nodes than are serving.
      - alert: DynamoSplit
        expr: >
          max(dynamo_peers{state="down"}) > (count(up{job="dynamo"} == 0) or vector(0))
          and (
            max(dynamo_peers{state="down"}) > min(dynamo_peers{state="down"})
            or min(sum by (instance) (dynamo_peers{state!="down"})) + 1
              < count(up{job="dynamo"} == 1 unless on (instance) dynamo_ready == 0)
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "network partition: running nodes cannot reach each other"
          action: "run dynamo status to see the sides, and fix the network between them"
          runbook: "dynamo docs monitoring#slow-nodes-and-packet-loss"
      # A node that leaves service discovery has no `up` series, but its peers report it down until
      # it leaves the ring. A network partition explains those reports if every node has a target.
      - alert: DynamoNodeDown
        expr: >
          up{job="dynamo"} == 0
          or absent(up{job="dynamo"})
          or (
            min(dynamo_peers{state="down"}) > (count(up{job="dynamo"} == 0) or vector(0))
            unless on () (
              ALERTS{alertname="DynamoSplit"}
              and on () count(up{job="dynamo"}) > max(sum by (instance) (dynamo_peers))
            )
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ if $labels.instance }}{{ $labels.instance }} is down or stalled
            {{- else if $labels.job }}service discovery finds no nodes
            {{- else }}a node is down and missing from service discovery{{ end }}
          action: "run dynamo status, read the node's log and restart it (under systemd: journalctl -u dynamo@NAME, then systemctl restart dynamo@NAME). If it will not return, run dynamo cluster remove or replace"
          runbook: "dynamo docs monitoring#a-node-is-down"
      - alert: DynamoNodeNotReady
        expr: dynamo_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running, but is not serving or does not count toward read quorums"
          action: "GET /healthz gives the reason"
          runbook: "dynamo docs monitoring#a-node-is-not-ready"
      # The comparison with the median finds nothing if half of the nodes or more are slow.
      - alert: DynamoEventLoopLagHigh
        expr: >
          dynamo_late_seconds > 0.05 and dynamo_late_seconds > 5 * scalar(quantile(0.5, dynamo_late_seconds))
          or dynamo_late_seconds > 0.15
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} stalls repeatedly, which delays requests"
          action: "check the machine with vmstat 1 (st, wa). Use dynamo node drain until it is fixed"
          runbook: "dynamo docs monitoring#slow-nodes-and-packet-loss"
      # Links are not compared with each other, because one node can have most of a small ring's links.
      - alert: DynamoLinkLatencyHigh
        expr: dynamo_probe_round_trip_seconds > 0.05 + 5 * quantile_over_time(0.5, dynamo_probe_round_trip_seconds[1d])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "latency from {{ $labels.instance }} to {{ $labels.peer }} is far above its usual level"
          action: "run dynamo links to see whether the node or the link is slow"
          runbook: "dynamo docs monitoring#slow-nodes-and-packet-loss"
      - alert: DynamoLinkPacketLoss
        expr: dynamo_probes_lost_ratio > 0.125
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "probes between {{ $labels.instance }} and {{ $labels.peer }} are being lost"
          action: "run dynamo links to see whether the node or the link is at fault, and check its network"
          runbook: "dynamo docs monitoring#slow-nodes-and-packet-loss"
      - alert: DynamoClockSkew
        expr: abs(dynamo_clock_ahead_seconds) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.instance }} is more than half a second off"
          action: "correct it before other clocks drift too, and enable NTP with timedatectl"
          runbook: "dynamo docs monitoring#clock-skew"
      - alert: DynamoErrorRateHigh
        expr: >
          sum(rate(dynamo_requests_total{outcome=~"unavailable|timed_out|overloaded|disk_full|not_ready|other"}[5m]))
          / sum(rate(dynamo_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "more than 1 % of requests are failing"
          action: "check the outcome label: unavailable and timed_out indicate node failures, overloaded too much load"
          runbook: "dynamo docs monitoring#requests-fail-or-are-slow"
      # A gateway that cannot reach the ring fails requests that no node counts.
      - alert: DynamoGatewayErrorRateHigh
        expr: >
          sum by (instance, protocol) (rate(dynamo_gateway_requests_total{outcome=~"unavailable|maybe_applied|internal_error"}[5m]))
          / sum by (instance, protocol) (rate(dynamo_gateway_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "more than 1 % of the {{ $labels.protocol }} requests of the gateway {{ $labels.instance }} are failing"
          action: "run dynamo health on the gateway's machine, and read the gateway's log"
          runbook: "dynamo docs metrics#gateway-errors"
      - alert: DynamoRequestLatencyHigh
        expr: histogram_quantile(0.99, sum by (le, kind) (rate(dynamo_request_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 latency of {{ $labels.kind }} requests is above half a second"
          action: "use dynamo_turn_duration_seconds to find the node with a slow disk or CPU"
          runbook: "dynamo docs monitoring#requests-fail-or-are-slow"
      - alert: DynamoHintBacklogHigh
        expr: dynamo_hint_bytes > 512 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used half of its hint capacity for {{ $labels.home }}"
          action: "restart or remove the target node. Beyond 1 GiB, anti-entropy replaces hinted handoff"
          runbook: "dynamo docs monitoring#hints-or-tombstones-accumulate"
      - alert: DynamoHintsOld
        expr: dynamo_oldest_hint_age_seconds > 90 * 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has hints that have been pending for half of the hint window"
          action: "run dynamo hints, and restart or remove the target node. After 3 hours, anti-entropy replaces hinted handoff"
          runbook: "dynamo docs monitoring#hints-or-tombstones-accumulate"
      - alert: DynamoReplicationLagHigh
        expr: min by (source, target) (dynamo_site_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.target }} may lack over a minute of writes, which would be lost with {{ $labels.source }}"
          action: "run dynamo status to see which node or link holds replication back"
          runbook: "dynamo docs sites#replication-lag"
      - alert: DynamoAntiEntropyStalled
        expr: dynamo_oldest_unverified_arc_age_seconds > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "anti-entropy has not verified a partition of {{ $labels.instance }} for an hour"
          action: "check whether a replica is down. If none is, run dynamo repair status"
          runbook: "dynamo docs backup-and-repair#manual-repair"
      - alert: DynamoCorruptKeys
        expr: dynamo_damaged_keys > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has corrupt keys that no replica has repaired"
          action: "run dynamo repair status to list them, and replace the disk"
          runbook: "dynamo docs backup-and-repair#disk-corruption"
      - alert: DynamoKeysLost
        expr: dynamo_lost_keys{state="gone"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports about {{ $value }} lost keys that no replica has"
          action: "bring them back with dynamo import, rollback or restore, or run dynamo repair accept"
          runbook: "dynamo docs backup-and-repair#recover-lost-keys"
      - alert: DynamoDiskReadErrors
        expr: increase(dynamo_unreadable_ranges_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lost rows that were unreadable on disk"
          action: "run dynamo doctor to see whether other replicas have them, and replace the disk"
          runbook: "dynamo docs backup-and-repair#disk-corruption"
      - alert: DynamoTombstonePurgeBlocked
        expr: dynamo_oldest_tombstone_age_seconds > 86400 and on (instance) sum by (instance) (dynamo_tombstones_kept_by) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "tombstones have been waiting to be purged for a day"
          action: "restart or remove the node named by dynamo_tombstones_kept_by"
          runbook: "dynamo docs monitoring#hints-or-tombstones-accumulate"
      # Transfers that are queued behind stalled ones count as moving, so that state is ignored.
      - alert: DynamoRebalanceStalled
        expr: dynamo_transfers{state="waiting"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "rebalancing is stalled on {{ $labels.instance }}"
          action: "run dynamo tasks to see what it is waiting for"
          runbook: "dynamo docs change-the-ring#a-change-is-stuck"
      - alert: DynamoDiskFillingUp
        expr: dynamo_disk_full_in_seconds < 2 * 86400
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will reject writes within two days, because its disk is filling up"
          action: "run dynamo health to see the cause and the time that is left"
          runbook: "dynamo docs disks#reclaiming-space"
      # On a small disk, the reserve and the space for compactions can exceed 10 %.
      - alert: DynamoDiskFull
        expr: >
          dynamo_disk_free_bytes / dynamo_disk_size_bytes < 0.1
          or dynamo_disk_room_bytes / dynamo_disk_size_bytes < 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has little free disk space, and rejects writes once only its reserve is left"
          action: "free some space, or add a node"
          runbook: "dynamo docs disks#reclaiming-space"
      - alert: DynamoFrequentRestarts
        expr: changes(process_start_time_seconds{job="dynamo"}[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted three times within an hour"
          action: "check its log (under systemd: journalctl -u dynamo@NAME) for the cause, such as a failing disk or lack of memory"
          runbook: "dynamo docs restart-and-upgrade#startup-failures-and-exit-codes"
      # The second condition finds bursts between scrapes.
      - alert: DynamoFileDescriptorsLow
        expr: >
          dynamo_connection_limit_ratio > 0.8
          or increase(dynamo_ports_shut_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running out of file descriptors, and accepts no new clients at its connection limit"
          action: "find the source of the connections, or raise the limit (under systemd: set LimitNOFILE with systemctl edit dynamo@NAME) and restart the node"
          runbook: "dynamo docs monitoring#few-file-descriptors"
      - alert: DynamoLogBlocked
        expr: dynamo_log_blocked_seconds > 5 or increase(dynamo_log_lines_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write its log, or has dropped log lines"
          action: "check the program that reads the node's stderr, or the disk of its log file"
          runbook: "dynamo docs monitoring#the-log-is-blocked"
      - alert: DynamoNodeAvoided
        expr: max by (peer) (dynamo_avoided_nodes) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "clients avoid {{ $labels.peer }}, because it is much slower than its peers"
          action: "run dynamo status to see why, and check the node's disk, CPU and network"
          runbook: "dynamo docs monitoring#slow-nodes-and-packet-loss"
      # Without a pause in which no key has a conflict, short-lived conflicts also fire this alert.
      - alert: DynamoUnresolvedSiblings
        expr: max(dynamo_conflicted_keys) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "at least {{ $value }} keys have unresolved siblings, so their reads can raise ConflictError"
          action: "list them with dynamo top --by conflicts, then run dynamo resolve or give the application a merge function"
          runbook: "dynamo docs monitoring#unresolved-siblings"
      - alert: DynamoKeysQuarantined
        expr: dynamo_quarantined_keys > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has quarantined {{ $value }} keys, and does not serve them"
          action: "run dynamo health for the reason, and export them with dynamo quarantine before you restore or purge them"
          runbook: "dynamo docs backup-and-repair#quarantined-keys"
      # A node has this metric only after its first backup. The limit suits a daily job.
      - alert: DynamoBackupOverdue
        expr: time() - min(dynamo_last_backup_timestamp_seconds) > 36 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the last successful backup was taken {{ $value | humanizeDuration }} ago"
          action: "read the output of the backup job, or run its command by hand"
          runbook: "dynamo docs backup-and-repair#a-nightly-job"
      - alert: DynamoSecretRotationUnfinished
        expr: max(dynamo_secret_rotating) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "a rotation of the ring's secret is unfinished, so the old secret is still valid"
          action: "run dynamo secret status with the secret file to see the next step"
          runbook: "dynamo docs security#rotate-the-rings-secret"
      - alert: DynamoRestartBlocked
        expr: dynamo_restart_blocked > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the files of {{ $labels.instance }} have changed, and its next start would fail"
          action: "run dynamo doctor to see which file to restore, and do not restart the node before that"
          runbook: "dynamo docs monitoring#changed-files-would-stop-a-restart"
