# SPDX-License-Identifier: Apache-2.0
# Alerts follow farmd's verdict, with one alert for each cause: see `farmctl help monitoring`.
# severity: critical = clients suffer, or two hosts answer them; warning = look today; info = good to know.
# `packaging/alerts.py` writes the lists of codes.
# A label that is set to "" is dropped. It may change while a fault lasts, and that must not begin a new alert.
groups:
  - name: farm.alerts
    interval: 5s
    rules:
      # The causes, by the nodes that know most. A node that is cut off would call everything down.
      - record: farm:cause
        expr: |
          max by (farm, impact, code, member, service, runbook) (
            farm_cause and on (job, instance)
            (farm_verdict_sources == on (farm) group_left () max by (farm) (farm_verdict_sources > 0))
          )
      # While a service is down, its other faults add no alert.
      - record: farm:risk
        expr: farm:cause{impact="at-risk"} unless on (farm, service) farm:cause{impact="down"}
      # `up` of each target, with the farm and node that it last reported. It remembers them for as long as it is a target.
      - record: farm_node:up
        expr: |
          up * on (job, instance) group_left (farm, node) topk by (job, instance) (1,
            group by (job, instance, farm, node) (farm_up or on (job, instance) last_over_time(farm_node:up[1h]))
          )
      # The nodes that another alert is about, or that people have taken out of use.
      - record: farm_node:explained
        expr: |
          group by (farm, node) (
            label_replace(farm:cause{impact!="warning"}, "node", "$1", "member", "(.*)")
            or (farm_node:up unless on (farm) farm_up{role="node"} == 1)
          )

      - alert: FarmServiceDown
        expr: topk by (farm, service) (1, farm:cause{impact="down"})
        for: 30s
        labels: {severity: critical, code: "", member: "", impact: "", runbook: ""}
        annotations:
          summary: A service is down.
          description: 'No node serves {{ $labels.service }} of cluster {{ $labels.farm }}. The cause is {{ $labels.code }}{{ with $labels.member }} on {{ . }}{{ end }}. `farmctl top` has the details, and `farmctl help {{ $labels.code }}` the remedy.'
          code: '{{ $labels.code }}'
          member: '{{ $labels.member }}'
          runbook_url: '{{ $externalURL }}/user/farmd/{{ $labels.runbook }}.html'

      - alert: FarmNoMemberServing
        expr: group by (farm) (farm_node:up or farm_up) unless on (farm) farm_up{role="node"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No node of a cluster serves, or none can be scraped.
          description: 'No scraped node of cluster {{ $labels.farm }} may answer clients. Usually more than half of the nodes are off or cut off. `farmctl status` on any node says why.'
          code: no-lease
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/no-quorum.html'

      - alert: FarmAbsent
        expr: absent(farm_up) and absent(farm_node:up)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No node of any cluster is known.
          description: 'Prometheus has no metric farm_up. Compare its scrape configuration with what `farmctl cluster metrics` prints.'
          runbook_url: '{{ $externalURL }}/user/farmd/how-to/monitoring.html'

      - alert: FarmVipConflict
        expr: topk by (farm) (1, farm:risk{code=~"vip-claimed"})
        for: 15s
        labels: {severity: critical, code: "", member: "", service: "", impact: "", runbook: ""}
        annotations:
          summary: Another host claims a virtual IP of a cluster.
          description: 'A host outside cluster {{ $labels.farm }} announces one of its VIPs, and takes clients. `farmctl status` names its MAC address.'
          code: '{{ $labels.code }}'
          member: '{{ $labels.member }}'
          runbook_url: '{{ $externalURL }}/user/farmd/{{ $labels.runbook }}.html'

      - alert: FarmNotExclusive
        expr: count by (farm) (farm_exclusive == 0) > 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Both nodes of a cluster serve alone.
          description: 'The two nodes of cluster {{ $labels.farm }} do not hear each other, and both answer clients. Repair the link between them, and add a tiebreaker.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/clients-fail.html#some-clients-fail'

      - alert: FarmMemberDown
        expr: |
          topk by (farm, member, service) (1, farm:risk{code=~"node-failed|node-unseen"})
          unless on (farm) count by (farm) (farm_exclusive == 0) > 1
        for: 30s
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: A node of a cluster has failed.
          description: '{{ $labels.member }} of cluster {{ $labels.farm }} sends no heartbeats. The other nodes serve its clients. It joins again by itself when it comes back.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-lost.html'

      - alert: FarmApplicationGone
        expr: topk by (farm, member, service) (1, farm:risk{code=~"no-listener"})
        for: 1m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: Nothing listens on a port of a service on some nodes.
          description: 'Nothing listens on {{ $labels.member }} (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}). The other nodes serve its clients. `farmctl top` has the details, and `farmctl help {{ $labels.code }}` the remedy.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/module-restarts.html'

      - alert: FarmModuleSick
        expr: topk by (farm, member, service) (1, farm:risk{code=~"module-failed|module-not-serving|module-waits"})
        for: 1m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: An application does not run or fails its checks on some nodes.
          description: '{{ $labels.code }} on {{ $labels.member }} (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}). `farmctl status --verbose` there says what is wrong.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/module-restarts.html'

      - alert: FarmMirrorNotInSync
        expr: |
          topk by (farm, member, service) (1,
            farm:risk{code=~"mirror-peer-lost|mirror-port-blocked|not-in-sync|resync-failed"}
            or (farm:cause{impact="planned", code="not-in-sync"} and ignoring (impact) farm:cause offset 10m)
          )
        for: 1m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: A standby is behind, so it could not take over.
          description: 'The replica on {{ $labels.member }} is not in sync, or could not catch up (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}): {{ $labels.code }}. It may not take over if the primary fails. `farmctl top` has the details, and `farmctl help {{ $labels.code }}` the remedy.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/{{ $labels.runbook }}.html'

      - alert: FarmStandbyBroken
        expr: topk by (farm, member, service) (1, farm:risk{code=~"standby-test-failed"})
        for: 1m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: An application does not start on its standby.
          description: 'The trial start on {{ $labels.member }} has failed (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}), so it may not take over. `farmctl status` says why.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/switchover-refused.html'

      - alert: FarmBackupOverdue
        expr: topk by (farm, service) (1, farm:risk{code=~"backup-overdue"})
        for: 1m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: The last good backup is too old.
          description: 'A backup is overdue (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}). `farmctl status` says how old the last good one is, and why.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/how-to/backup-restore.html'

      - alert: FarmOverloaded
        expr: group by (farm, service) (farm:risk{code=~"overloaded"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A service is much slower on all nodes than it was.
          description: 'Requests queue up on all nodes (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}). `farmctl top --clients` shows who sends most.'
          code: overloaded
          runbook_url: '{{ $externalURL }}/user/farmd/how-to/block-clients.html'

      - alert: FarmGreedyClient
        expr: group by (farm, service, client) (farm_greedy_client) and on (farm) farm:risk{code=~"greedy-client"}
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: One client overloads a service.
          description: '{{ $labels.client }} overloads {{ $labels.service }} of cluster {{ $labels.farm }}. Unless it is a proxy of yours, run `farmctl block {{ $labels.client }} --for 1h`.'
          code: greedy-client
          runbook_url: '{{ $externalURL }}/user/farmd/how-to/block-clients.html'

      # Every fault that has no alert of its own above.
      - alert: FarmServiceAtRisk
        expr: topk by (farm, member, service) (1, farm:risk{code!~"backup-overdue|greedy-client|mirror-peer-lost|mirror-port-blocked|module-failed|module-not-serving|module-waits|no-listener|node-failed|node-unseen|not-in-sync|overloaded|resync-failed|standby-test-failed|vip-claimed"})
        for: 1m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: Some clients fail, or the next failure may not be survived.
          description: '{{ $labels.code }} on {{ $labels.member }} (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}). `farmctl top` has the details, and `farmctl help {{ $labels.code }}` the remedy.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/{{ $labels.runbook }}.html'

      # Balancing tries a slow node again and again, so its two codes take turns.
      - alert: FarmNodeSlow
        expr: |
          group by (farm, member, service) (
            max_over_time(farm:cause{code=~"node-slow|share-returning"}[15s])
            and on (farm, member, service) max_over_time(farm:cause{code="node-slow"}[5m])
          )
          unless on (farm, member) farm:cause{impact!="warning"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A node answers clearly slower than the others.
          description: 'Clients wait longer on {{ $labels.member }} than on the other nodes (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}). `farmctl top` shows the response times.'
          code: node-slow
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/clients-fail.html#some-clients-fail'

      - alert: FarmCheckFails
        expr: topk by (farm, member, service) (1, farm:cause{impact="warning", code=~"check-fails|check-not-run|condition-unknown"})
        for: 10m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: An application serves clients, but a check of it fails or cannot be run.
          description: '{{ $labels.code }} on {{ $labels.member }} (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}). `farmctl status --verbose` there says what the check saw.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/module-restarts.html'

      - alert: FarmConfigDrift
        expr: topk by (farm) (1, farm:cause{impact="warning", code=~"config-differs|config-pending|module-not-in-force|new-port-in-use|new-port-silent|revision-not-taken"})
        for: 10m
        labels: {severity: warning, code: "", member: "", service: "", impact: "", runbook: ""}
        annotations:
          summary: The nodes of a cluster have different configurations.
          description: 'A change is not in force on all nodes of cluster {{ $labels.farm }}: {{ $labels.code }}. `farmctl top` has the details, and `farmctl help {{ $labels.code }}` the remedy.'
          code: '{{ $labels.code }}'
          member: '{{ $labels.member }}'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/config-stuck.html#a-change-is-stuck'

      - alert: FarmDatagramsRejected
        expr: topk by (farm, member, service) (1, farm:cause{impact="warning", code=~"heartbeat-flood|node-cloned|peer-has-other-key|peer-misnumbered"})
        for: 5m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: Somebody sends heartbeats that the nodes refuse.
          description: '{{ $labels.code }} in cluster {{ $labels.farm }}, about {{ $labels.member }}. `farmctl top` has the details, and `farmctl help {{ $labels.code }}` the remedy.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/{{ $labels.runbook }}.html'

      - alert: FarmHeartbeatLoss
        expr: topk by (farm, member, service) (1, farm:cause{impact="warning", code=~"frames-diverted|heartbeat-port-closed|node-unheard|packets-lost"})
        for: 5m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: Heartbeats or other packets of a node get lost.
          description: '{{ $labels.code }} on {{ $labels.member }} (cluster {{ $labels.farm }}). If more are lost, the cluster takes that node for dead. `farmctl top` has the details, and `farmctl help {{ $labels.code }}` the remedy.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/{{ $labels.runbook }}.html'

      # Every warning that has no alert of its own, but for those about a setting that people have chosen.
      - alert: FarmNeedsAttention
        expr: farm:cause{impact="warning", code!~"access-log-not-understood|access-log-silent|change-unconfirmed|check-fails|check-not-run|checks-paused|condition-unknown|config-differs|config-pending|drained-node-serves|edit-put-aside|engine-warning|few-addresses|frames-diverted|heartbeat-flood|heartbeat-port-closed|keys-exposed|layout-not-in-force|memory-not-locked|mirror-outdated|module-not-in-force|nat-port-untested|native-mode-unfit|new-port-in-use|new-port-silent|no-automatic-failover|no-kernel-fence|no-priority|no-tiebreaker|node-cloned|node-fails-clients|node-slow|node-table-edited|node-unheard|operation-under-way|operation-waits|packets-lost|patch-under-way|pause-outlasts-timing|peer-has-other-key|peer-misnumbered|real-time-refused|restart-after-update|revision-not-taken|route-untried|serves-alone|share-returning|standby-not-tried|standby-version-differs|sync-local-change|tiebreaker-moving|too-few-voters|udp-not-probed|vip-network-split|voter-is-new|voters-changing", code!=""}
        for: 5m
        labels: {severity: warning, impact: "", runbook: ""}
        annotations:
          summary: A disk, a tiebreaker, a certificate or the like needs attention.
          description: '{{ $labels.code }} on {{ $labels.member }} (cluster {{ $labels.farm }}{{ with $labels.service }}, service {{ . }}{{ end }}). `farmctl top` has the details, and `farmctl help {{ $labels.code }}` the remedy.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/{{ $labels.runbook }}.html'

      - alert: FarmNodeNotServing
        expr: topk by (farm, member, service) (1, farm:cause{impact="planned", code=~"node-left|node-joining"})
        for: 15m
        labels: {severity: warning, code: "", impact: "", runbook: ""}
        annotations:
          summary: A node has been out of its cluster for longer than a reboot takes.
          description: '{{ $labels.member }} is not back in cluster {{ $labels.farm }}: {{ $labels.code }}. `farmctl top` has the details, and `farmctl help {{ $labels.code }}` the remedy.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/{{ $labels.runbook }}.html'

      - alert: FarmExporterDown
        expr: farm_node:up == 0 unless on (farm, node) farm_node:explained
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A node is in its cluster, but its metrics cannot be scraped.
          description: '{{ $labels.node }} of cluster {{ $labels.farm }} does not answer at {{ $labels.instance }}. Run `farmctl cluster metrics` on a node, and check the firewalls.'
          runbook_url: '{{ $externalURL }}/user/farmd/how-to/monitoring.html'

      - alert: FarmCollectorFailing
        expr: min by (farm, node) (farm_collector_success) == 0 unless on (farm, node) farm_node:explained
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A part of a node's metrics cannot be read.
          description: 'The exporter of {{ $labels.node }} in cluster {{ $labels.farm }} gets no answer from farmd. See `farmctl logs` there.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      # Faults that end too soon for the alerts above, but come again.
      - alert: FarmFlapping
        expr: |
          max by (farm) (increase(farm_membership_changes_total{reason="failure"}[30m])) > 3.5
          unless on (farm) ALERTS{alertname=~"FarmMemberDown|FarmNoMemberServing", alertstate="firing"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Nodes of a cluster fail again and again.
          description: 'In cluster {{ $labels.farm }} nodes failed {{ $value | printf "%.0f" }} times within 30 minutes. Look for a bad link or an overloaded host.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmModuleRestarts
        expr: |
          max by (farm, node, module) (farm_module_restarts >= 2 and farm_module_restarts > farm_module_restarts offset 30m)
          unless on (farm) max_over_time(ALERTS{alertname=~"FarmModuleSick|FarmServiceDown", alertstate="firing"}[30m])
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: An application fails again and again.
          description: '{{ $labels.node }} of cluster {{ $labels.farm }} has restarted module {{ $labels.module }} {{ $value }} times. After `max_loop` restarts it pauses or moves.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/module-restarts.html'

      - alert: FarmEngineRestarting
        expr: max by (farm, node) (increase(farm_engines_lost_total[15m])) > 2.5 unless on (farm, node) farm_node:explained
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A node's membership engine ends again and again.
          description: 'The engine of {{ $labels.node }} in cluster {{ $labels.farm }} has ended several times within 15 minutes. `journalctl -u farm-engine` there says why.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmDrainForgotten
        expr: topk by (farm, member, service) (1, farm:cause{impact="planned", code="node-drained"})
        for: 4h
        labels: {severity: info, code: "", impact: "", runbook: ""}
        annotations:
          summary: A node of a cluster has been drained for hours.
          description: '{{ $labels.member }} of cluster {{ $labels.farm }} takes no new clients. `farmctl undrain {{ $labels.member }}` ends that.'
          code: '{{ $labels.code }}'
          runbook_url: '{{ $externalURL }}/user/farmd/how-to/reboot.html'
