# SPDX-License-Identifier: Apache-2.0
# For `promtool test rules`: every alert fires when it should, says what it should, and is quiet before.
rule_files: [../../farmd/metrics/files/farm-alerts.yml]
evaluation_interval: 15s
tests:
  # FarmAbsent: nothing is scraped any more.
  - interval: 15s
    input_series:
      - {series: 'farm_up{job="farm",instance="node1",farm="web",node="node1",role="node"}', values: '1 1 1 1 _x100'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FarmAbsent, exp_alerts: []}
      - eval_time: 16m
        alertname: FarmAbsent
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 'No node of any farm is seen.'
              description: 'Prometheus has no metric farm_up. Check that its scrape configuration names the nodes, and that it can reach them.'
              runbook_url: '/user/farmd/how-to/monitoring.html'
  # FarmNoMemberServing: three nodes lose their leases one after the other; a witness does not count.
  - interval: 15s
    input_series:
      - {series: 'farm_up{job="farm",instance="node1",farm="web",node="node1",role="node"}', values: '1x8 0x40'}
      - {series: 'farm_up{job="farm",instance="node2",farm="web",node="node2",role="node"}', values: '1x12 0x40'}
      - {series: 'farm_up{job="farm",instance="witness",farm="web",node="witness",role="witness"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 2m45s, alertname: FarmNoMemberServing, exp_alerts: []}
      - eval_time: 6m
        alertname: FarmNoMemberServing
        exp_alerts:
          - exp_labels: {severity: critical, farm: web}
            exp_annotations:
              summary: 'No node of a farm serves.'
              description: 'No scraped node of farm web may answer clients. Usually more than half of the servers are off or cut off. `farmctl status` on any node says why.'
              runbook_url: '/user/farmd/runbooks/no-quorum.html'
  # FarmBucketsWithoutOwner: the last node of a group is drained by force; a node that is in no view says nothing about it.
  - interval: 15s
    input_series:
      - {series: 'farm_buckets{job="farm",instance="node1",farm="web",node="node1",group="default"}', values: '4096x40'}
      - {series: 'farm_member_buckets{job="farm",instance="node1",farm="web",node="node1",group="default",member="node1"}', values: '2048x8 0x40'}
      - {series: 'farm_member_buckets{job="farm",instance="node1",farm="web",node="node1",group="default",member="node2"}', values: '2048x8 0x40'}
      - {series: 'farm_up{job="farm",instance="node1",farm="web",node="node1",role="node"}', values: '1x40'}
      - {series: 'farm_buckets{job="farm",instance="node9",farm="web",node="node9",group="other"}', values: '4096x40'}
      - {series: 'farm_member_buckets{job="farm",instance="node9",farm="web",node="node9",group="other",member="node9"}', values: '0x40'}
      - {series: 'farm_up{job="farm",instance="node9",farm="web",node="node9",role="node"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FarmBucketsWithoutOwner, exp_alerts: []}
      - eval_time: 4m
        alertname: FarmBucketsWithoutOwner
        exp_alerts:
          - exp_labels: {severity: critical, farm: web, group: default}
            exp_annotations:
              summary: 'Some clients of a farm get no answer.'
              description: '4096 buckets of group default in farm web have no node, so their clients get no answer. The nodes are drained, unhealthy, or have weight 0. `farmctl status` says which.'
              runbook_url: '/user/farmd/runbooks/vip-silent.html'
  # FarmVipConflict: the first claim ever makes the series appear, so there is no increase yet.
  - interval: 15s
    input_series:
      - {series: 'farm_filter_packets_total{job="farm",instance="node1",farm="web",node="node1",rule="",verdict="pass",reason="accept-claim"}', values: '_x20 1 1 1 1 1x80'}
      - {series: 'farm_filter_packets_total{job="farm",instance="node1",farm="web",node="node1",rule="",verdict="drop",reason="drop-no-rule"}', values: '0+50x100'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FarmVipConflict, exp_alerts: []}
      - eval_time: 5m30s
        alertname: FarmVipConflict
        exp_alerts:
          - exp_labels: {severity: critical, farm: web, node: node1}
            exp_annotations:
              summary: 'Another host claims a virtual IP of a farm.'
              description: 'node1 of farm web sees ARP or neighbour messages in which a host outside the farm announces a virtual IP as its own. `farmctl doctor` there looks for its MAC address.'
              runbook_url: '/user/farmd/runbooks/vip-silent.html'
  # FarmExporterDown: a target that once was a farmd stops answering; others are not ours to watch.
  - interval: 15s
    input_series:
      - {series: 'up{job="farm",instance="node1"}', values: '1x8 0x60'}
      - {series: 'farm_up{job="farm",instance="node1",farm="web",node="node1",role="node"}', values: '1x8 stale'}
      - {series: 'up{job="shop",instance="shop1"}', values: '0x60'}
    alert_rule_test:
      - {eval_time: 3m30s, alertname: FarmExporterDown, exp_alerts: []}
      - eval_time: 5m
        alertname: FarmExporterDown
        exp_alerts:
          - exp_labels: {severity: warning, job: farm, instance: node1}
            exp_annotations:
              summary: 'A node''s metrics cannot be scraped any more.'
              description: 'node1 has not answered for 2 minutes. The server or its farmd may be down. Run `farmctl status` on another node.'
              runbook_url: '/user/farmd/runbooks/node-lost.html'
  # FarmMemberDown: one node is lost, and both that are left say so.
  - interval: 15s
    input_series:
      - {series: 'farm_member_state{job="farm",instance="node1",farm="web",node="node1",member="node3",state="failed"}', values: '0x8 1x40'}
      - {series: 'farm_member_state{job="farm",instance="node2",farm="web",node="node2",member="node3",state="failed"}', values: '0x8 1x40'}
      - {series: 'farm_member_state{job="farm",instance="node1",farm="web",node="node1",member="node2",state="failed"}', values: '0x60'}
    alert_rule_test:
      - {eval_time: 2m15s, alertname: FarmMemberDown, exp_alerts: []}
      - eval_time: 3m
        alertname: FarmMemberDown
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, member: node3}
            exp_annotations:
              summary: 'A member of a farm has failed.'
              description: 'node3 of farm web sends no heartbeats any more. The other nodes serve its clients. It joins again by itself when it comes back.'
              runbook_url: '/user/farmd/runbooks/node-lost.html'
  # FarmNodeNotServing: node2 waits for a majority.
  - interval: 15s
    input_series:
      - {series: 'farm_up{job="farm",instance="node1",farm="web",node="node1",role="node"}', values: '1x60'}
      - {series: 'farm_up{job="farm",instance="node2",farm="web",node="node2",role="node"}', values: '1x8 0x40'}
    alert_rule_test:
      - {eval_time: 2m45s, alertname: FarmNodeNotServing, exp_alerts: []}
      - eval_time: 4m
        alertname: FarmNodeNotServing
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node2, job: farm, instance: node2, role: node}
            exp_annotations:
              summary: 'A node serves no clients of its farm.'
              description: 'farmd on node2 answers, but it does not serve farm web. `farmctl status` there says why.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmViewsDisagree: node3 is cut off and stays in the old view.
  - interval: 15s
    input_series:
      - {series: 'farm_view_epoch{job="farm",instance="node1",farm="web",node="node1"}', values: '7x8 9x40'}
      - {series: 'farm_view_epoch{job="farm",instance="node2",farm="web",node="node2"}', values: '7x8 9x40'}
      - {series: 'farm_view_epoch{job="farm",instance="node3",farm="web",node="node3"}', values: '7x60'}
    alert_rule_test:
      - {eval_time: 2m15s, alertname: FarmViewsDisagree, exp_alerts: []}
      - eval_time: 3m
        alertname: FarmViewsDisagree
        exp_alerts:
          - exp_labels: {severity: warning, farm: web}
            exp_annotations:
              summary: 'The nodes of a farm disagree about who serves.'
              description: 'The views of farm web are 2 changes apart. A node with an old view does not hear the majority, and serves nobody. Check the network between the nodes.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmNotExclusive: one of two nodes serves alone.
  - interval: 15s
    input_series:
      - {series: 'farm_exclusive{job="farm",instance="node1",farm="web",node="node1"}', values: '1x8 0x40'}
      - {series: 'farm_exclusive{job="farm",instance="node2",farm="web",node="node2"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 2m15s, alertname: FarmNotExclusive, exp_alerts: []}
      - eval_time: 3m
        alertname: FarmNotExclusive
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1}
            exp_annotations:
              summary: 'A node serves alone without proof that its peer does not.'
              description: 'node1 of farm web hears the other server no more and serves all clients, as the profile "available" allows. If only the link is cut, both servers answer. Bring the server or the link back, or add a witness.'
              runbook_url: '/user/farmd/runbooks/node-lost.html'
  # FarmApplicationGone: a restart of 15 s is no alarm, an application that stays away is one; one that is back is none.
  - interval: 15s
    input_series:
      - {series: 'farm_member_hindered{job="farm",instance="node1",farm="web",node="node1",member="node2",group="default",reason="no-listener"}', values: '_x4 1 stale _x6 1x20'}
      - {series: 'farm_member_hindered{job="farm",instance="node1",farm="web",node="node1",member="node3",group="default",reason="recovering"}', values: '1x40'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FarmApplicationGone, exp_alerts: []}
      - eval_time: 4m
        alertname: FarmApplicationGone
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, member: node2, group: default}
            exp_annotations:
              summary: 'An application of a farm is gone on one node.'
              description: 'Nothing listens on node2 any more for a rule of group default of farm web. Other nodes serve its clients if they can. `farmctl status` names those nodes.'
              runbook_url: '/user/farmd/runbooks/module-restarts.html'
  # FarmLeaseLost: one lease is lost, once.
  - interval: 15s
    input_series:
      - {series: 'farm_leases_lost_total{job="farm",instance="node1",farm="web",node="node1"}', values: '0x8 1x80'}
      - {series: 'farm_leases_lost_total{job="farm",instance="node2",farm="web",node="node2"}', values: '2x90'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FarmLeaseLost, exp_alerts: []}
      - eval_time: 3m
        alertname: FarmLeaseLost
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, job: farm, instance: node1}
            exp_annotations:
              summary: 'A node had to stop serving for a while.'
              description: 'node1 of farm web did not hear a majority of the nodes in time, so its lease ended. Its connections may be lost. See `farmctl story`.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmFlapping: a bad link makes a member fail again and again.
  - interval: 15s
    input_series:
      - {series: 'farm_membership_changes_total{job="farm",instance="node1",farm="web",node="node1",reason="failure"}', values: '0x20 1x8 2x8 3x8 4x8 5x80'}
      - {series: 'farm_membership_changes_total{job="farm",instance="node1",farm="web",node="node1",reason="join"}', values: '0+1x140'}
    alert_rule_test:
      - {eval_time: 10m, alertname: FarmFlapping, exp_alerts: []}
      - eval_time: 20m
        alertname: FarmFlapping
        exp_alerts:
          - exp_labels: {severity: warning, farm: web}
            exp_annotations:
              summary: 'Members of a farm fail again and again.'
              description: 'In farm web members failed 5 times within 30 minutes. Look for a bad link or an overloaded host.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmFailoverSlow: a takeover in which the agreement took 3 s.
  - interval: 15s
    input_series:
      - {series: 'farm_failover_duration_seconds_sum{job="farm",instance="node1",farm="web",node="node1",phase="detect"}', values: '0x8 0.5x80'}
      - {series: 'farm_failover_duration_seconds_sum{job="farm",instance="node1",farm="web",node="node1",phase="agree"}', values: '0x8 3x80'}
      - {series: 'farm_failover_duration_seconds_sum{job="farm",instance="node1",farm="web",node="node1",phase="program"}', values: '0x8 0.001x80'}
      - {series: 'farm_failover_duration_seconds_count{job="farm",instance="node1",farm="web",node="node1",phase="detect"}', values: '0x8 1x80'}
      - {series: 'farm_failover_duration_seconds_count{job="farm",instance="node1",farm="web",node="node1",phase="agree"}', values: '0x8 1x80'}
      - {series: 'farm_failover_duration_seconds_count{job="farm",instance="node1",farm="web",node="node1",phase="program"}', values: '0x8 1x80'}
      - {series: 'farm_failover_duration_seconds_sum{job="farm",instance="node2",farm="web",node="node2",phase="detect"}', values: '0x8 0.5x80'}
      - {series: 'farm_failover_duration_seconds_count{job="farm",instance="node2",farm="web",node="node2",phase="detect"}', values: '0x8 1x80'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FarmFailoverSlow, exp_alerts: []}
      - eval_time: 3m
        alertname: FarmFailoverSlow
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1}
            exp_annotations:
              summary: 'A takeover was slow.'
              description: 'node1 of farm web took 3.501s to take over. The dashboard shows which phase was slow.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmConfigDrift: a node was forgotten when farm.toml was changed.
  - interval: 15s
    input_series:
      - {series: 'farm_config_hash_info{job="farm",instance="node1",farm="web",node="node1",hash="aa"}', values: '1x8 stale'}
      - {series: 'farm_config_hash_info{job="farm",instance="node1",farm="web",node="node1",hash="bb"}', values: '_x8 1x80'}
      - {series: 'farm_config_hash_info{job="farm",instance="node2",farm="web",node="node2",hash="aa"}', values: '1x100'}
    alert_rule_test:
      - {eval_time: 10m, alertname: FarmConfigDrift, exp_alerts: []}
      - eval_time: 14m
        alertname: FarmConfigDrift
        exp_alerts:
          - exp_labels: {severity: warning, farm: web}
            exp_annotations:
              summary: 'The nodes of a farm have different farm.toml.'
              description: '2 versions of farm.toml are in use in farm web. Only the table [node] may differ. `farmctl status` on each node says whether its file is in force.'
              runbook_url: '/user/farmd/runbooks/config-stuck.html'
  # FarmConfigReloadFailed: node1 rejected a file; node2 rejected one and then accepted another.
  - interval: 15s
    input_series:
      - {series: 'farm_config_reloads_total{job="farm",instance="node1",farm="web",node="node1",outcome="rejected"}', values: '0x8 1x150'}
      - {series: 'farm_config_reloads_total{job="farm",instance="node1",farm="web",node="node1",outcome="accepted"}', values: '2x158'}
      - {series: 'farm_config_reloads_total{job="farm",instance="node2",farm="web",node="node2",outcome="rejected"}', values: '0x8 1x150'}
      - {series: 'farm_config_reloads_total{job="farm",instance="node2",farm="web",node="node2",outcome="accepted"}', values: '2x12 3x146'}
    alert_rule_test:
      - {eval_time: 6m, alertname: FarmConfigReloadFailed, exp_alerts: []}
      - eval_time: 10m
        alertname: FarmConfigReloadFailed
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, job: farm, instance: node1, outcome: rejected}
            exp_annotations:
              summary: 'A farm.toml was rejected.'
              description: 'node1 of farm web was told to read farm.toml again, found it wrong and changed nothing. `farmctl check-config` says what is wrong.'
              runbook_url: '/user/farmd/runbooks/config-stuck.html'
  # FarmHeartbeatLoss: node1 mostly hears node2 late; node3, which has failed, is another alert's business.
  - interval: 15s
    input_series:
      - {series: 'farm_member_silence_seconds{job="farm",instance="node1",farm="web",node="node1",member="node2"}', values: '0.05x8 0.3x80'}
      - {series: 'farm_member_state{job="farm",instance="node1",farm="web",node="node1",member="node2",state="up"}', values: '1x100'}
      - {series: 'farm_member_silence_seconds{job="farm",instance="node1",farm="web",node="node1",member="node3"}', values: '60+15x90'}
      - {series: 'farm_member_state{job="farm",instance="node1",farm="web",node="node1",member="node3",state="up"}', values: '0x100'}
    alert_rule_test:
      - {eval_time: 6m, alertname: FarmHeartbeatLoss, exp_alerts: []}
      - eval_time: 12m
        alertname: FarmHeartbeatLoss
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, member: node2}
            exp_annotations:
              summary: 'Heartbeats of a member get lost.'
              description: 'node1 of farm web often has not heard node2 for 300ms. Half of the heartbeats or more are lost. If more are lost, the farm takes that member for dead.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmDatagramsRejected: somebody uses another key; copies over the second heartbeat network are normal.
  - interval: 15s
    input_series:
      - {series: 'farm_engine_datagrams_dropped_total{job="farm",instance="node1",farm="web",node="node1",reason="forged"}', values: '0x8 150+150x80'}
      - {series: 'farm_engine_datagrams_dropped_total{job="farm",instance="node1",farm="web",node="node1",reason="duplicate"}', values: '0+300x90'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FarmDatagramsRejected, exp_alerts: []}
      - eval_time: 14m
        alertname: FarmDatagramsRejected
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, reason: forged}
            exp_annotations:
              summary: 'A node refuses membership datagrams.'
              description: 'node1 of farm web refuses 10 datagrams a second for the reason forged.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmEngineStalled: a guest was paused.
  - interval: 15s
    input_series:
      - {series: 'farm_engine_stalls_total{job="farm",instance="node1",farm="web",node="node1"}', values: '3x8 4x80'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FarmEngineStalled, exp_alerts: []}
      - eval_time: 3m
        alertname: FarmEngineStalled
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, job: farm, instance: node1}
            exp_annotations:
              summary: 'A node''s membership engine stood still.'
              description: 'The engine of node1 in farm web did not run for more than half a lease. Look for an overloaded host, a paused guest or missing realtime rights.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmEngineRestarting: the engine ends at every start.
  - interval: 15s
    input_series:
      - {series: 'farm_engine_starts_total{job="farm",instance="node1",farm="web",node="node1"}', values: '1x8 2 3 4x80'}
      - {series: 'farm_engine_starts_total{job="farm",instance="node2",farm="web",node="node2"}', values: '1x8 2x80'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FarmEngineRestarting, exp_alerts: []}
      - eval_time: 6m
        alertname: FarmEngineRestarting
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, job: farm, instance: node1}
            exp_annotations:
              summary: 'A node''s membership engine ends again and again.'
              description: 'farmd on node1 of farm web started 3 engines within 15 minutes. Its log says why they end.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmCollectorFailing: the engine does not answer.
  - interval: 15s
    input_series:
      - {series: 'farm_collector_success{job="farm",instance="node1",farm="web",node="node1",collector="status"}', values: '1x8 0x80'}
      - {series: 'farm_collector_success{job="farm",instance="node1",farm="web",node="node1",collector="counters"}', values: '1x90'}
    alert_rule_test:
      - {eval_time: 6m, alertname: FarmCollectorFailing, exp_alerts: []}
      - eval_time: 8m
        alertname: FarmCollectorFailing
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, collector: status}
            exp_annotations:
              summary: 'A part of a node''s metrics cannot be read.'
              description: 'The exporter of node1 in farm web cannot read its status, so other alerts may stay silent when they should fire.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmDrainForgotten: node2 is drained since the beginning; node1 is up for as long.
  - interval: 15s
    input_series:
      - {series: 'farm_member_state_timestamp_seconds{job="farm",instance="node1",farm="web",node="node1",member="node2"}', values: '0x2000'}
      - {series: 'farm_member_state{job="farm",instance="node1",farm="web",node="node1",member="node2",state="draining"}', values: '1x8 0x2000'}
      - {series: 'farm_member_state{job="farm",instance="node1",farm="web",node="node1",member="node2",state="drained"}', values: '0x8 1x2000'}
      - {series: 'farm_member_state_timestamp_seconds{job="farm",instance="node1",farm="web",node="node1",member="node1"}', values: '0x2000'}
      - {series: 'farm_member_state{job="farm",instance="node1",farm="web",node="node1",member="node1",state="draining"}', values: '0x2000'}
      - {series: 'farm_member_state{job="farm",instance="node1",farm="web",node="node1",member="node1",state="drained"}', values: '0x2000'}
    alert_rule_test:
      - {eval_time: 3h59m, alertname: FarmDrainForgotten, exp_alerts: []}
      - eval_time: 4h30m
        alertname: FarmDrainForgotten
        exp_alerts:
          - exp_labels: {severity: info, farm: web, member: node2}
            exp_annotations:
              summary: 'A member of a farm has been drained for long.'
              description: 'node2 of farm web has taken no new clients for 4h 30m 0s. `farmctl undrain node2` ends that.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmRequestExpired: a drain that no view carried out.
  - interval: 15s
    input_series:
      - {series: 'farm_requests_total{job="farm",instance="node1",farm="web",node="node1",outcome="expired"}', values: '0x8 1x80'}
      - {series: 'farm_requests_total{job="farm",instance="node1",farm="web",node="node1",outcome="done"}', values: '0+1x90'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FarmRequestExpired, exp_alerts: []}
      - eval_time: 3m
        alertname: FarmRequestExpired
        exp_alerts:
          - exp_labels: {severity: info, farm: web}
            exp_annotations:
              summary: 'A drain, ready or weight request was not carried out.'
              description: 'In farm web the nodes did not agree on a request in time. Repeat the command when `farmctl status` says healthy.'
              runbook_url: '/user/farmd/runbooks/no-quorum.html'
  # FarmFilterGenericMode: one of two nodes has no native mode.
  - interval: 15s
    input_series:
      - {series: 'farm_filter_attached{job="farm",instance="node1",farm="web",node="node1",interface="eth0",mode="generic"}', values: '1x100'}
      - {series: 'farm_filter_attached{job="farm",instance="node1",farm="web",node="node1",interface="eth0",mode="native"}', values: '0x100'}
      - {series: 'farm_filter_attached{job="farm",instance="node2",farm="web",node="node2",interface="eth0",mode="generic"}', values: '0x100'}
      - {series: 'farm_filter_attached{job="farm",instance="node2",farm="web",node="node2",interface="eth0",mode="native"}', values: '1x100'}
    alert_rule_test:
      - {eval_time: 14m, alertname: FarmFilterGenericMode, exp_alerts: []}
      - eval_time: 16m
        alertname: FarmFilterGenericMode
        exp_alerts:
          - exp_labels: {severity: info, farm: web, node: node1, interface: eth0}
            exp_annotations:
              summary: 'A filter runs in generic mode.'
              description: 'The filter on eth0 of node1 in farm web costs more CPU than in native mode or at tc. `farmctl status` says why.'
              runbook_url: '/user/farmd/runbooks/node-unhealthy.html'
  # FarmMirrorNotServing and FarmMirrorNotInSync: db loses its secondary, then its primary; logs is well.
  - interval: 15s
    input_series:
      - {series: 'farm_mirror_serving{job="farm",instance="node1",farm="web",node="node1",mirror="db"}', values: '1x80 0x80'}
      - {series: 'farm_mirror_in_sync{job="farm",instance="node1",farm="web",node="node1",mirror="db"}', values: '1x8 0x152'}
      - {series: 'farm_mirror_serving{job="farm",instance="node1",farm="web",node="node1",mirror="logs"}', values: '1x160'}
      - {series: 'farm_mirror_in_sync{job="farm",instance="node1",farm="web",node="node1",mirror="logs"}', values: '1x160'}
    alert_rule_test:
      - {eval_time: 15m, alertname: FarmMirrorNotServing, exp_alerts: []}
      - eval_time: 22m
        alertname: FarmMirrorNotServing
        exp_alerts:
          - exp_labels: {severity: critical, farm: web, node: node1, mirror: db}
            exp_annotations:
              summary: 'Applications cannot use a mirror.'
              description: 'Mirror db has no primary that may write, as node1 sees it. `farmctl mirror status db` says why, on both nodes.'
              runbook_url: '/user/farmd/runbooks/no-primary.html'
      - {eval_time: 5m, alertname: FarmMirrorNotInSync, exp_alerts: []}
      - eval_time: 15m
        alertname: FarmMirrorNotInSync
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, mirror: db}
            exp_annotations:
              summary: 'A mirror has only one good replica.'
              description: 'Mirror db on node1 is not in sync. If the server with the good replica fails now, data is lost.'
              runbook_url: '/user/farmd/runbooks/resync-stuck.html'
  # The modules' alerts: web fails on node1, comes back, and fails for good; node2 goes on for a while.
  - interval: 15s
    input_series:
      - {series: 'farm_module_serving{job="farm",instance="node1",farm="web",node="node1",module="web"}', values: '1x8 0x152'}
      - {series: 'farm_module_serving{job="farm",instance="node2",farm="web",node="node2",module="web"}', values: '1x80 0x80'}
      # A standby has no clients, and is not sick.
      - {series: 'farm_module_serving{job="farm",instance="node3",farm="web",node="node3",module="web"}', values: '0x160'}
      - {series: 'farm_module_standby{job="farm",instance="node3",farm="web",node="node3",module="web"}', values: '1x160'}
      - {series: 'farm_module_restarts{job="farm",instance="node1",farm="web",node="node1",module="web"}', values: '0x8 1x12 2x140'}
      - {series: 'farm_check_up{job="farm",instance="node1",farm="web",node="node1",module="web",resource="http.page"}', values: '0x160'}
      - {series: 'farm_check_up{job="farm",instance="node2",farm="web",node="node2",module="web",resource="http.page"}', values: '0x160'}
      - {series: 'farm_trial_passed{job="farm",instance="node1",farm="web",node="node1",module="web"}', values: '1x40 0x120'}
    alert_rule_test:
      - {eval_time: 9m, alertname: FarmStandbyBroken, exp_alerts: []}
      - eval_time: 12m
        alertname: FarmStandbyBroken
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, module: web}
            exp_annotations:
              summary: 'An application does not start on its standby.'
              description: 'If the other server of module web fails, node1 of farm web may not take over. `farmctl status` there says why the trial start failed.'
              runbook_url: '/user/farmd/runbooks/switchover-refused.html'
      - {eval_time: 9m, alertname: FarmCheckFails, exp_alerts: []}
      - eval_time: 12m
        alertname: FarmCheckFails
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node2, module: web, resource: http.page}
            exp_annotations:
              summary: 'An application serves clients, but a check of it fails.'
              description: 'http.page of module web fails on node2 of farm web. `farmctl module status web` says what it saw.'
              runbook_url: '/user/farmd/runbooks/module-restarts.html'
      - {eval_time: 4m, alertname: FarmModuleRestarts, exp_alerts: []}
      - eval_time: 7m
        alertname: FarmModuleRestarts
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, module: web}
            exp_annotations:
              summary: 'An application fails again and again.'
              description: 'node1 of farm web has restarted module web 2 times. After `max_loop` restarts it stays stopped.'
              runbook_url: '/user/farmd/runbooks/module-restarts.html'
      - {eval_time: 4m, alertname: FarmModuleSick, exp_alerts: []}
      - eval_time: 9m
        alertname: FarmModuleSick
        exp_alerts:
          - exp_labels: {severity: warning, farm: web, node: node1, module: web}
            exp_annotations:
              summary: 'One node does not serve an application.'
              description: 'Module web is not healthy on node1 of farm web. `farmctl module status web` says what is wrong there.'
              runbook_url: '/user/farmd/runbooks/module-restarts.html'
      - {eval_time: 15m, alertname: FarmModuleNotServed, exp_alerts: []}
      - eval_time: 23m
        alertname: FarmModuleNotServed
        exp_alerts:
          - exp_labels: {severity: critical, farm: web, module: web}
            exp_annotations:
              summary: 'No node serves an application.'
              description: 'Nobody serves module web of farm web. `farmctl module why web` says on each node what is wrong.'
              runbook_url: '/user/farmd/runbooks/module-restarts.html'
