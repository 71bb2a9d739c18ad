# A firing and a silent case for each alert: promtool test rules tests.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  # n1 and n2 are killed after 5 minutes: n3 hears no leader.
  - name: UnibusNoLeader
    interval: 30s
    input_series:
      - { series: 'unibus_group_leader{instance="a:1", job="unibus", group="meta"}', values: '1x10 0x10' }
      - { series: 'unibus_group_leader{instance="a:1", job="unibus", group="s1"}', values: '2x10 0x10' }
      - { series: 'up{instance="a:1", job="unibus"}', values: '1x20' }
    alert_rule_test:
      - { alertname: UnibusNoLeader, eval_time: 5m, exp_alerts: [] }
      - alertname: UnibusNoLeader
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: critical, job: unibus }
            exp_annotations:
              summary: "Nothing is stored in some rooms or in all: too few nodes run, or they do not reach each other"
              runbook: runbooks/UnibusNoLeader.md

  # One node of three hears no leader and the others do: it is cut off, and publishing goes on. Then all are gone.
  - name: UnibusNoLeader
    interval: 30s
    input_series:
      - { series: 'unibus_group_leader{instance="a:1", job="unibus", group="meta"}', values: '0x20' }
      - { series: 'unibus_group_leader{instance="b:1", job="unibus", group="meta"}', values: '2x10 _x10' }
      - { series: 'up{instance="a:1", job="unibus"}', values: '1x10 0x10' }
      - { series: 'up{instance="b:1", job="unibus"}', values: '1x10 0x10' }
    alert_rule_test:
      - { alertname: UnibusNoLeader, eval_time: 5m, exp_alerts: [] }
      - alertname: UnibusNoLeader
        eval_time: 9m
        exp_alerts:
          - exp_labels: { severity: critical, job: unibus }
            exp_annotations:
              summary: "Nothing is stored in some rooms or in all: too few nodes run, or they do not reach each other"
              runbook: runbooks/UnibusNoLeader.md

  # All pods vanish after 5 minutes, and their targets with them.
  - name: UnibusNoLeader
    interval: 30s
    input_series:
      - { series: 'up{instance="a:1", job="unibus"}', values: '1x10 stale' }
    alert_rule_test:
      - { alertname: UnibusNoLeader, eval_time: 5m, exp_alerts: [] }
      - alertname: UnibusNoLeader
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: critical, job: unibus }
            exp_annotations:
              summary: "Nothing is stored in some rooms or in all: too few nodes run, or they do not reach each other"
              runbook: runbooks/UnibusNoLeader.md

  # The cluster stays closed for 10 minutes. Both nodes report that, and there is one alert.
  - name: UnibusClusterClosed
    interval: 1m
    input_series:
      - { series: 'unibus_cluster_closed{instance="a:1", job="unibus"}', values: '1x10 0x5' }
      - { series: 'unibus_cluster_closed{instance="b:1", job="unibus"}', values: '1x10 0x5' }
    alert_rule_test:
      - { alertname: UnibusClusterClosed, eval_time: 4m, exp_alerts: [] }
      - alertname: UnibusClusterClosed
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: unibus }
            exp_annotations:
              summary: "The cluster was restored or recovered, and serves nobody until it is opened"
              runbook: runbooks/UnibusClusterClosed.md
      - { alertname: UnibusClusterClosed, eval_time: 12m, exp_alerts: [] }

  # n3 is first not heard by n1 alone, then by nobody.
  - name: UnibusNodeDown
    interval: 1m
    input_series:
      - { series: 'unibus_peer_reachable{instance="a:1", job="unibus", peer="n3"}', values: '0x10' }
      - { series: 'unibus_peer_reachable{instance="b:1", job="unibus", peer="n3"}', values: '1x5 0x5' }
      - { series: 'unibus_peer_reachable{instance="a:1", job="unibus", peer="n2"}', values: '1x10' }
    alert_rule_test:
      - { alertname: UnibusNodeDown, eval_time: 5m, exp_alerts: [] }
      - alertname: UnibusNodeDown
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus, peer: n3 }
            exp_annotations:
              summary: "No other node hears n3; one more loss may stop publishing"
              runbook: runbooks/UnibusNodeDown.md

  # A node that catches up for a minute is fine, one with a full disk has another alert.
  - name: UnibusNotReady
    interval: 1m
    input_series:
      - { series: 'unibus_ready{instance="a:1", job="unibus"}', values: '1 0 1x5 0x5' }
      - { series: 'unibus_disk_full{instance="a:1", job="unibus"}', values: '0x15' }
      - { series: 'unibus_ready{instance="b:1", job="unibus"}', values: '0x15' }
      - { series: 'unibus_disk_full{instance="b:1", job="unibus"}', values: '1x15' }
      - { series: 'unibus_group_leader{instance="a:1", job="unibus", group="meta"}', values: '1x15' }
    alert_rule_test:
      - { alertname: UnibusNotReady, eval_time: 5m, exp_alerts: [] }
      - alertname: UnibusNotReady
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, instance: "a:1", job: unibus }
            exp_annotations:
              summary: "a:1 runs and is not ready; it does not count when another node fails"
              runbook: runbooks/UnibusNotReady.md

  # n3 is down, which has another alert; then n2 gives no metrics and is heard.
  - name: UnibusNotScraped
    interval: 1m
    input_series:
      - { series: 'up{instance="b:1", job="unibus", node="n2"}', values: '1x10 0x10' }
      - { series: 'up{instance="c:1", job="unibus", node="n3"}', values: '0x20' }
      - { series: 'unibus_peer_reachable{instance="a:1", job="unibus", peer="n2"}', values: '1x20' }
      - { series: 'unibus_peer_reachable{instance="a:1", job="unibus", peer="n3"}', values: '0x20' }
    alert_rule_test:
      - { alertname: UnibusNotScraped, eval_time: 10m, exp_alerts: [] }
      - alertname: UnibusNotScraped
        eval_time: 17m
        exp_alerts:
          - exp_labels: { severity: warning, instance: "b:1", job: unibus, node: n2 }
            exp_annotations:
              summary: "b:1 gives no metrics, so other alerts may be missing"
              runbook: runbooks/UnibusNotScraped.md

  # It is told once for each severity: three weeks before, and three days.
  - name: UnibusCertificateExpires
    interval: 5m
    input_series:
      - { series: 'unibus_certificate_expiry_seconds{instance="a:1", job="unibus", certificate="client"}', values: '1816200-300x30' }
    alert_rule_test:
      - { alertname: UnibusCertificateExpires, eval_time: 1h, exp_alerts: [] }
      - alertname: UnibusCertificateExpires
        eval_time: 2h
        exp_alerts:
          - exp_labels: { severity: warning, instance: "a:1", job: unibus, certificate: client }
            exp_annotations:
              summary: "a:1: the client certificate ends in 20d 22h 30m 0s"
              runbook: runbooks/UnibusCertificateExpires.md

  - name: UnibusCertificateExpires
    interval: 5m
    input_series:
      - { series: 'unibus_certificate_expiry_seconds{instance="a:1", job="unibus", certificate="client"}', values: '260000-300x10' }
    alert_rule_test:
      - { alertname: UnibusCertificateExpires, eval_time: 10m, exp_alerts: [] }
      - alertname: UnibusCertificateExpires
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: critical, instance: "a:1", job: unibus, certificate: client }
            exp_annotations:
              summary: "a:1: the client certificate ends in 2d 23h 43m 20s"
              runbook: runbooks/UnibusCertificateExpires.md

  - name: UnibusDiskFull
    interval: 1m
    input_series:
      - { series: 'unibus_disk_full{instance="a:1", job="unibus"}', values: '0x5 1x5' }
    alert_rule_test:
      - { alertname: UnibusDiskFull, eval_time: 5m, exp_alerts: [] }
      - alertname: UnibusDiskFull
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: critical, instance: "a:1", job: unibus }
            exp_annotations:
              summary: "a:1 takes no new messages: its disk is full"
              runbook: runbooks/UnibusDiskFull.md

  - name: UnibusDiskFillsUp
    interval: 5m
    input_series:
      - { series: 'unibus_disk_days_left{instance="a:1", job="unibus"}', values: '3650x10 5x30' }
      - { series: 'unibus_disk_full{instance="a:1", job="unibus"}', values: '0x40' }
    alert_rule_test:
      - { alertname: UnibusDiskFillsUp, eval_time: 1h, exp_alerts: [] }
      - alertname: UnibusDiskFillsUp
        eval_time: 150m
        exp_alerts:
          - exp_labels: { severity: warning, instance: "a:1", job: unibus }
            exp_annotations:
              summary: "a:1: the disk is full in 5 days, if it goes on like this"
              runbook: runbooks/UnibusDiskFillsUp.md

  # First all writes take less than 5 ms, then all between 0.2 and 0.5 s.
  - name: UnibusDiskSlow
    interval: 1m
    input_series:
      - { series: 'unibus_fsync_duration_seconds_bucket{instance="a:1", job="unibus", le="0.005"}', values: '0+100x10 1000x40' }
      - { series: 'unibus_fsync_duration_seconds_bucket{instance="a:1", job="unibus", le="0.2"}', values: '0+100x10 1000x40' }
      - { series: 'unibus_fsync_duration_seconds_bucket{instance="a:1", job="unibus", le="0.5"}', values: '0+100x50' }
      - { series: 'unibus_fsync_duration_seconds_bucket{instance="a:1", job="unibus", le="+Inf"}', values: '0+100x50' }
    alert_rule_test:
      - { alertname: UnibusDiskSlow, eval_time: 10m, exp_alerts: [] }
      - alertname: UnibusDiskSlow
        eval_time: 40m
        exp_alerts:
          - exp_labels: { severity: warning, instance: "a:1", job: unibus }
            exp_annotations:
              summary: "a:1: one of a hundred writes takes 497ms; publishers wait for it"
              runbook: runbooks/UnibusDiskSlow.md

  # The clock of n3 is 2 s ahead: it finds n1 wrong, and n2 does not.
  - name: UnibusClockWrong
    interval: 1m
    input_series:
      - { series: 'unibus_peer_clock_offset_seconds{instance="a:1", job="unibus", peer="n3"}', values: '0.01x5 2x10' }
      - { series: 'unibus_peer_clock_offset_seconds{instance="b:1", job="unibus", peer="n3"}', values: '0.01x5 2x10' }
      - { series: 'unibus_peer_clock_offset_seconds{instance="c:1", job="unibus", peer="n1"}', values: '-0.01x5 -2x10' }
      - { series: 'unibus_peer_clock_offset_seconds{instance="b:1", job="unibus", peer="n1"}', values: '0.01x15' }
    alert_rule_test:
      - { alertname: UnibusClockWrong, eval_time: 5m, exp_alerts: [] }
      - alertname: UnibusClockWrong
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus, peer: n3 }
            exp_annotations:
              summary: "The clock of n3 is 2s off; from 1 s on it leads nothing"
              runbook: runbooks/UnibusClockWrong.md

  # The leader of the room changes meanwhile: another node reports its consumers.
  - name: UnibusConsumerStuck
    interval: 5m
    input_series:
      - { series: 'unibus_consumer_oldest_seconds{instance="a:1", job="unibus", room="ops.jobs", user="alice", consumer="workers"}', values: '0+300x8 _x10' }
      - { series: 'unibus_consumer_oldest_seconds{instance="b:1", job="unibus", room="ops.jobs", user="alice", consumer="workers"}', values: '_x9 2700+300x9' }
    alert_rule_test:
      - { alertname: UnibusConsumerStuck, eval_time: 30m, exp_alerts: [] }
      - alertname: UnibusConsumerStuck
        eval_time: 50m
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus, room: ops.jobs, user: alice, consumer: workers }
            exp_annotations:
              summary: "workers of alice in ops.jobs: a message waits for 50m 0s"
              runbook: runbooks/UnibusConsumerStuck.md

  - name: UnibusConsumerDead
    interval: 1m
    input_series:
      - { series: 'unibus_consumer_dead{instance="a:1", job="unibus", room="ops.jobs", user="alice", consumer="workers"}', values: '0x5 3x5' }
    alert_rule_test:
      - { alertname: UnibusConsumerDead, eval_time: 5m, exp_alerts: [] }
      - alertname: UnibusConsumerDead
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus, room: ops.jobs, user: alice, consumer: workers }
            exp_annotations:
              summary: "workers of alice in ops.jobs has given up 3 messages"
              runbook: runbooks/UnibusConsumerDead.md

  # A purge after 2 minutes, and a loss to retention after 10.
  - name: UnibusConsumerMissed
    interval: 1m
    input_series:
      - { series: 'unibus_consumer_missed{instance="a:1", job="unibus", room="ops.jobs", user="alice", consumer="workers"}', values: '0x1 5x7 95x70' }
      - { series: 'unibus_consumer_missed_timestamp_seconds{instance="a:1", job="unibus", room="ops.jobs", user="alice", consumer="workers"}', values: '0x9 600x70' }
    alert_rule_test:
      - { alertname: UnibusConsumerMissed, eval_time: 9m, exp_alerts: [] }
      - alertname: UnibusConsumerMissed
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus, room: ops.jobs, user: alice, consumer: workers }
            exp_annotations:
              summary: "workers of alice in ops.jobs: retention has deleted unfinished messages"
              runbook: runbooks/UnibusConsumerMissed.md
      - { alertname: UnibusConsumerMissed, eval_time: 75m, exp_alerts: [] }

  # A backup at 24 hours is in time, the next one does not come.
  - name: UnibusRoomSilent
    interval: 5m
    input_series:
      - { series: 'unibus_room_silent_seconds{instance="a:1", job="unibus", room="ops.backup"}', values: '0+300x300 0+300x330' }
    alert_rule_test:
      - { alertname: UnibusRoomSilent, eval_time: 25h, exp_alerts: [] }
      - alertname: UnibusRoomSilent
        eval_time: 52h
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus, room: ops.backup }
            exp_annotations:
              summary: "ops.backup: no message for 1d 2h 55m 0s"
              runbook: runbooks/UnibusRoomSilent.md

  - name: UnibusWatchedRoomMissing
    interval: 1m
    input_series:
      - { series: 'unibus_watched_rooms{instance="a:1", job="unibus", filter="ops.bakcup"}', values: '0x15' }
      - { series: 'unibus_watched_rooms{instance="a:1", job="unibus", filter="ops.backup"}', values: '1x15' }
    alert_rule_test:
      - { alertname: UnibusWatchedRoomMissing, eval_time: 5m, exp_alerts: [] }
      - alertname: UnibusWatchedRoomMissing
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus, filter: ops.bakcup }
            exp_annotations:
              summary: "metrics.rooms names ops.bakcup, and there is no such room: its silence goes unnoticed"
              runbook: runbooks/UnibusWatchedRoomMissing.md

  # An upgrade that is done within the day tells nothing.
  - name: UnibusVersionsDiffer
    interval: 5m
    input_series:
      - { series: 'unibus_build_info{instance="a:1", job="unibus", version="1.0.0"}', values: '1x24 _x400' }
      - { series: 'unibus_build_info{instance="a:1", job="unibus", version="1.1.0"}', values: '_x25 1x400' }
      - { series: 'unibus_build_info{instance="b:1", job="unibus", version="1.0.0"}', values: '1x425' }
    alert_rule_test:
      - { alertname: UnibusVersionsDiffer, eval_time: 20h, exp_alerts: [] }
      - alertname: UnibusVersionsDiffer
        eval_time: 27h
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus }
            exp_annotations:
              summary: "The nodes run 2 versions: an upgrade was not finished"
              runbook: runbooks/UnibusVersionsDiffer.md

  # A single refusal fires. Old refusals, a restart and port scanners do not.
  - name: UnibusRefusesConnections
    interval: 30s
    input_series:
      - { series: 'unibus_port_refusals_total{instance="a:1", job="unibus", limit="connections"}', values: '0x20 1x30' }
      - { series: 'unibus_port_refusals_total{instance="b:1", job="unibus", limit="connections"}', values: '7x20 0x30' }
      - { series: 'unibus_port_refusals_total{instance="a:1", job="unibus", limit="sign-in-time"}', values: '0+3x50' }
      - { series: 'unibus_port_refusals_total{instance="a:1", job="unibus", limit="datagrams"}', values: '0+900x50' }
    alert_rule_test:
      - { alertname: UnibusRefusesConnections, eval_time: 10m, exp_alerts: [] }
      - alertname: UnibusRefusesConnections
        eval_time: 13m
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus, instance: "a:1", limit: connections }
            exp_annotations:
              summary: "a:1 refuses connections at its limit connections"
              runbook: runbooks/UnibusRefusesConnections.md
      - { alertname: UnibusRefusesConnections, eval_time: 17m, exp_alerts: [] }

  # One alert for each kind that lasts, however many nodes report it.
  - name: UnibusNeedsAttention
    interval: 1m
    input_series:
      - { series: 'unibus_attention_items{instance="a:1", job="unibus", kind="schedule"}', values: '2x20 0x10' }
      - { series: 'unibus_attention_items{instance="b:1", job="unibus", kind="schedule"}', values: '2x20 0x10' }
      - { series: 'unibus_attention_items{instance="a:1", job="unibus", kind="no-worker"}', values: '0x10 1x10 0x9' }
      - { series: 'unibus_attention_items{instance="a:1", job="unibus", kind="backup"}', values: '0x30' }
      - { series: 'unibus_attention_items{instance="a:1", job="unibus", kind="certificate"}', values: '3x30' }
    alert_rule_test:
      - { alertname: UnibusNeedsAttention, eval_time: 10m, exp_alerts: [] }
      - alertname: UnibusNeedsAttention
        eval_time: 18m
        exp_alerts:
          - exp_labels: { severity: warning, job: unibus, kind: schedule }
            exp_annotations:
              summary: "Needs attention: 2 of the kind schedule; unibusctl status has the remedy"
              runbook: runbooks/UnibusNeedsAttention.md
      - { alertname: UnibusNeedsAttention, eval_time: 28m, exp_alerts: [] }
