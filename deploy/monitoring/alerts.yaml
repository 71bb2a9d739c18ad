# Alert rules for unibus. "critical": look now, something does not work. "warning": look today, or it will be.
# Each alert has a page in runbooks/, and a firing and a silent case in tests.yaml.
groups:
  - name: unibus
    rules:
      # Under Kubernetes, a pod that is deleted or pending is no target, so it has no series `up`.
      - alert: UnibusNoLeader
        expr: |
          count by (job) (max by (job, group) (unibus_group_leader) == 0) > 0
            or sum by (job) (up{job="unibus"}) == 0
            or absent(up{job="unibus"})
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Nothing is stored in some rooms or in all: too few nodes run, or they do not reach each other"
          runbook: runbooks/UnibusNoLeader.md

      # Closed nodes are ready. Five minutes leave an operator who is at work the time to answer the opening's question.
      - alert: UnibusClusterClosed
        expr: max by (job) (unibus_cluster_closed) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The cluster was restored or recovered, and serves nobody until it is opened"
          runbook: runbooks/UnibusClusterClosed.md

      - alert: UnibusNodeDown
        expr: max by (job, peer) (unibus_peer_reachable) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "No other node hears {{ $labels.peer }}; one more loss may stop publishing"
          runbook: runbooks/UnibusNodeDown.md

      # What has an alert of its own is left out: a cluster without leaders, a full disk.
      - alert: UnibusNotReady
        expr: |
          unibus_ready == 0
            unless unibus_disk_full == 1
            unless on (job) (max by (job, group) (unibus_group_leader) == 0)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} runs and is not ready; it does not count when another node fails"
          runbook: runbooks/UnibusNotReady.md

      # Targets need the label "node" of prometheus.yaml, or a node that is down is reported here as well.
      - alert: UnibusNotScraped
        expr: |
          up{job="unibus"} == 0
            unless on (job, node) label_replace(
              max by (job, peer) (unibus_peer_reachable) == 0, "node", "$1", "peer", "(.+)")
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} gives no metrics, so other alerts may be missing"
          runbook: runbooks/UnibusNotScraped.md

      # Port scanners and stray packets reach the two limits that are left out, and no client is turned away by them.
      - alert: UnibusRefusesConnections
        expr: increase(unibus_port_refusals_total{limit!~"sign-in-time|datagrams"}[5m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses connections at its limit {{ $labels.limit }}"
          runbook: runbooks/UnibusRefusesConnections.md

      - alert: UnibusCertificateExpires
        expr: unibus_certificate_expiry_seconds < 3 * 86400
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the {{ $labels.certificate }} certificate ends in {{ $value | humanizeDuration }}"
          runbook: runbooks/UnibusCertificateExpires.md

      - alert: UnibusCertificateExpires
        expr: unibus_certificate_expiry_seconds < 21 * 86400 >= 3 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the {{ $labels.certificate }} certificate ends in {{ $value | humanizeDuration }}"
          runbook: runbooks/UnibusCertificateExpires.md

      - alert: UnibusDiskFull
        expr: unibus_disk_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} takes no new messages: its disk is full"
          runbook: runbooks/UnibusDiskFull.md

      - alert: UnibusDiskFillsUp
        expr: unibus_disk_days_left < 7 unless unibus_disk_full == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the disk is full in {{ $value | humanize }} days, if it goes on like this"
          runbook: runbooks/UnibusDiskFillsUp.md

      - alert: UnibusDiskSlow
        expr: histogram_quantile(0.99, rate(unibus_fsync_duration_seconds_bucket[5m])) > 0.2
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: one of a hundred writes takes {{ $value | humanizeDuration }}; publishers wait for it"
          runbook: runbooks/UnibusDiskSlow.md

      # The smallest difference that anybody measures: a node with a wrong clock finds all others wrong.
      - alert: UnibusClockWrong
        expr: min by (job, peer) (abs(unibus_peer_clock_offset_seconds)) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.peer }} is {{ $value | humanizeDuration }} off; from 1 s on it leads nothing"
          runbook: runbooks/UnibusClockWrong.md

      # A consumer is reported by the leader of its room, which may change.
      - alert: UnibusConsumerStuck
        expr: max by (job, room, user, consumer) (unibus_consumer_oldest_seconds) > 1800
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.consumer }} of {{ $labels.user }} in {{ $labels.room }}: a message waits for {{ $value | humanizeDuration }}"
          runbook: runbooks/UnibusConsumerStuck.md

      - alert: UnibusConsumerDead
        expr: max by (job, room, user, consumer) (unibus_consumer_dead) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.consumer }} of {{ $labels.user }} in {{ $labels.room }} has given up {{ $value }} messages"
          runbook: runbooks/UnibusConsumerDead.md

      # It ends an hour after the last loss. A purge does not set this time.
      - alert: UnibusConsumerMissed
        expr: time() - max by (job, room, user, consumer) (unibus_consumer_missed_timestamp_seconds > 0) < 3600
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.consumer }} of {{ $labels.user }} in {{ $labels.room }}: retention has deleted unfinished messages"
          runbook: runbooks/UnibusConsumerMissed.md

      # Every node reports the whole list. Certificates, dead letters and missed jobs have their own alerts above.
      - alert: UnibusNeedsAttention
        expr: max by (job, kind) (unibus_attention_items{kind!~"certificate|dead|missed"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Needs attention: {{ $value }} of the kind {{ $labels.kind }}; unibusctl status has the remedy"
          runbook: runbooks/UnibusNeedsAttention.md

      # For jobs that report once a day. Copy the rule for rooms with another rhythm, with room="..." in both.
      - alert: UnibusRoomSilent
        expr: max by (job, room) (unibus_room_silent_seconds) > 26 * 3600
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.room }}: no message for {{ $value | humanizeDuration }}"
          runbook: runbooks/UnibusRoomSilent.md

      - alert: UnibusWatchedRoomMissing
        expr: max by (job, filter) (unibus_watched_rooms) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "metrics.rooms names {{ $labels.filter }}, and there is no such room: its silence goes unnoticed"
          runbook: runbooks/UnibusWatchedRoomMissing.md

      - alert: UnibusVersionsDiffer
        expr: count by (job) (count by (job, version) (unibus_build_info)) > 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "The nodes run {{ $value }} versions: an upgrade was not finished"
          runbook: runbooks/UnibusVersionsDiffer.md
