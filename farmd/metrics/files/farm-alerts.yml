# SPDX-License-Identifier: Apache-2.0
# Alerts on a farm. severity: critical = clients suffer, or two nodes may answer them; warning = look today; info = know.
# Each runbook_url is served by Prometheus itself, so that it works while the cluster is down: `farmctl help monitoring`.
groups:
  - name: farm.alerts
    rules:
      - alert: FarmAbsent
        expr: absent(farm_up)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No node of any farm is seen.
          description: Prometheus has no metric farm_up. Check that its scrape configuration names the nodes, and that it can reach them.
          runbook_url: '{{ $externalURL }}/user/farmd/how-to/monitoring.html'

      - alert: FarmNoMemberServing
        expr: sum by (farm) (farm_up{role="node"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No node of a farm serves.
          description: No scraped node of farm {{ $labels.farm }} may answer clients. Usually more than half of the servers are off or cut off. `farmctl status` on any node says why.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/no-quorum.html'

      - alert: FarmBucketsWithoutOwner
        expr: |
          max by (farm, group) (
            (
              farm_buckets
              - on (job, instance, farm, node, group)
              sum by (job, instance, farm, node, group) (farm_member_buckets)
            )
            and on (job, instance) farm_up == 1
          ) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Some clients of a farm get no answer.
          description: '{{ $value }} buckets of group {{ $labels.group }} in farm {{ $labels.farm }} have no node, so their clients get no answer. The nodes are drained, unhealthy, or have weight 0. `farmctl status` says which.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/vip-silent.html'

      - alert: FarmVipConflict
        expr: |
          sum by (farm, node) (
            increase(farm_filter_packets_total{reason="accept-claim"}[5m]) > 0
            or (farm_filter_packets_total{reason="accept-claim"} unless farm_filter_packets_total{reason="accept-claim"} offset 5m)
          )
        labels: {severity: critical}
        annotations:
          summary: Another host claims a virtual IP of a farm.
          description: '{{ $labels.node }} of farm {{ $labels.farm }} sees ARP or neighbour messages in which a host outside the farm announces a virtual IP as its own. `farmctl doctor` there looks for its MAC address.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/vip-silent.html'

      - alert: FarmExporterDown
        expr: up == 0 and on (job, instance) last_over_time(farm_up[1h])
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A node's metrics cannot be scraped any more.
          description: '{{ $labels.instance }} has not answered for 2 minutes. The server or its farmd may be down. Run `farmctl status` on another node.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-lost.html'

      - alert: FarmMemberDown
        expr: max by (farm, member) (farm_member_state{state="failed"}) == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: A member of a farm has failed.
          description: '{{ $labels.member }} of farm {{ $labels.farm }} sends no heartbeats any more. The other nodes serve its clients. It joins again by itself when it comes back.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-lost.html'

      - alert: FarmApplicationGone
        expr: max by (farm, member, group) (farm_member_hindered{reason="no-listener"}) == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: An application of a farm is gone on one node.
          description: 'Nothing listens on {{ $labels.member }} any more for a rule of group {{ $labels.group }} of farm {{ $labels.farm }}. Other nodes serve its clients if they can. `farmctl status` names those nodes.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/module-restarts.html'

      - alert: FarmNodeNotServing
        expr: farm_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A node serves no clients of its farm.
          description: farmd on {{ $labels.node }} answers, but it does not serve farm {{ $labels.farm }}. `farmctl status` there says why.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmViewsDisagree
        expr: max by (farm) (farm_view_epoch) - min by (farm) (farm_view_epoch) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: The nodes of a farm disagree about who serves.
          description: The views of farm {{ $labels.farm }} are {{ $value }} changes apart. A node with an old view does not hear the majority, and serves nobody. Check the network between the nodes.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmNotExclusive
        expr: min by (farm, node) (farm_exclusive) == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: A node serves alone without proof that its peer does not.
          description: '{{ $labels.node }} of farm {{ $labels.farm }} hears the other server no more and serves all clients, as the profile "available" allows. If only the link is cut, both servers answer. Bring the server or the link back, or add a witness.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-lost.html'

      - alert: FarmLeaseLost
        expr: increase(farm_leases_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A node had to stop serving for a while.
          description: '{{ $labels.node }} of farm {{ $labels.farm }} did not hear a majority of the nodes in time, so its lease ended. Its connections may be lost. See `farmctl story`.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmFlapping
        expr: max by (farm) (increase(farm_membership_changes_total{reason="failure"}[30m])) > 3
        labels: {severity: warning}
        annotations:
          summary: Members of a farm fail again and again.
          description: In farm {{ $labels.farm }} members failed {{ $value | printf "%.0f" }} times within 30 minutes. Look for a bad link or an overloaded host.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmFailoverSlow
        expr: |
          sum by (farm, node) (increase(farm_failover_duration_seconds_sum[15m]))
          / sum by (farm, node) (increase(farm_failover_duration_seconds_count{phase="detect"}[15m]))
          > 2
        labels: {severity: warning}
        annotations:
          summary: A takeover was slow.
          description: '{{ $labels.node }} of farm {{ $labels.farm }} took {{ $value | humanizeDuration }} to take over. The dashboard shows which phase was slow.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmConfigDrift
        expr: count by (farm) (count by (farm, hash) (farm_config_hash_info)) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The nodes of a farm have different farm.toml.
          description: '{{ $value }} versions of farm.toml are in use in farm {{ $labels.farm }}. Only the table [node] may differ. `farmctl status` on each node says whether its file is in force.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/config-stuck.html'

      - alert: FarmConfigReloadFailed
        expr: |
          increase(farm_config_reloads_total{outcome="rejected"}[30m]) > 0
          unless on (job, instance) increase(farm_config_reloads_total{outcome="accepted"}[30m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A farm.toml was rejected.
          description: '{{ $labels.node }} of farm {{ $labels.farm }} was told to read farm.toml again, found it wrong and changed nothing. `farmctl check-config` says what is wrong.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/config-stuck.html'

      - alert: FarmHeartbeatLoss
        expr: |
          max by (farm, node, member) (
            quantile_over_time(0.5, farm_member_silence_seconds[5m]) > 0.2
            and on (job, instance, farm, node, member) farm_member_state{state=~"up|draining|drained"} == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Heartbeats of a member get lost.
          description: '{{ $labels.node }} of farm {{ $labels.farm }} often has not heard {{ $labels.member }} for {{ $value | humanizeDuration }}. Half of the heartbeats or more are lost. If more are lost, the farm takes that member for dead.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmDatagramsRejected
        expr: |
          sum by (farm, node, reason) (
            rate(farm_engine_datagrams_dropped_total{reason!~"duplicate|new-boot|challenge|answer"}[5m])
          ) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A node refuses membership datagrams.
          description: '{{ $labels.node }} of farm {{ $labels.farm }} refuses {{ $value | humanize }} datagrams a second for the reason {{ $labels.reason }}.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmEngineStalled
        expr: increase(farm_engine_stalls_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A node's membership engine stood still.
          description: The engine of {{ $labels.node }} in farm {{ $labels.farm }} did not run for more than half a lease. Look for an overloaded host, a paused guest or missing realtime rights.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmEngineRestarting
        expr: increase(farm_engine_starts_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: A node's membership engine ends again and again.
          description: farmd on {{ $labels.node }} of farm {{ $labels.farm }} started {{ $value | printf "%.0f" }} engines within 15 minutes. Its log says why they end.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmCollectorFailing
        expr: min by (farm, node, collector) (farm_collector_success) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A part of a node's metrics cannot be read.
          description: The exporter of {{ $labels.node }} in farm {{ $labels.farm }} cannot read its {{ $labels.collector }}, so other alerts may stay silent when they should fire.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmDrainForgotten
        expr: |
          max by (farm, member) (
            (time() - farm_member_state_timestamp_seconds)
            * on (job, instance, farm, node, member)
            sum by (job, instance, farm, node, member) (farm_member_state{state=~"draining|drained"})
          ) > 4 * 3600
        labels: {severity: info}
        annotations:
          summary: A member of a farm has been drained for long.
          description: '{{ $labels.member }} of farm {{ $labels.farm }} has taken no new clients for {{ $value | humanizeDuration }}. `farmctl undrain {{ $labels.member }}` ends that.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmRequestExpired
        expr: sum by (farm) (increase(farm_requests_total{outcome="expired"}[15m])) > 0
        labels: {severity: info}
        annotations:
          summary: A drain, ready or weight request was not carried out.
          description: In farm {{ $labels.farm }} the nodes did not agree on a request in time. Repeat the command when `farmctl status` says healthy.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/no-quorum.html'

      - alert: FarmFilterGenericMode
        expr: max by (farm, node, interface) (farm_filter_attached{mode="generic"}) == 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: A filter runs in generic mode.
          description: The filter on {{ $labels.interface }} of {{ $labels.node }} in farm {{ $labels.farm }} costs more CPU than in native mode or at tc. `farmctl status` says why.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/node-unhealthy.html'

      - alert: FarmMirrorNotServing
        expr: max by (farm, node, mirror) (farm_mirror_serving) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Applications cannot use a mirror.
          description: Mirror {{ $labels.mirror }} has no primary that may write, as {{ $labels.node }} sees it. `farmctl mirror status {{ $labels.mirror }}` says why, on both nodes.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/no-primary.html'

      - alert: FarmMirrorNotInSync
        expr: max by (farm, node, mirror) (farm_mirror_in_sync) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A mirror has only one good replica.
          description: Mirror {{ $labels.mirror }} on {{ $labels.node }} is not in sync. If the server with the good replica fails now, data is lost.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/resync-stuck.html'

      - alert: FarmModuleNotServed
        expr: max by (farm, module) (farm_module_serving) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node serves an application.
          description: Nobody serves module {{ $labels.module }} of farm {{ $labels.farm }}. `farmctl module why {{ $labels.module }}` says on each node what is wrong.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/module-restarts.html'

      - alert: FarmModuleSick
        expr: max by (farm, node, module) (farm_module_serving) == 0 unless on (farm, node, module) farm_module_standby == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: One node does not serve an application.
          description: Module {{ $labels.module }} is not healthy on {{ $labels.node }} of farm {{ $labels.farm }}. `farmctl module status {{ $labels.module }}` says what is wrong there.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/module-restarts.html'

      - alert: FarmCheckFails
        expr: max by (farm, node, module, resource) (farm_check_up) == 0 and on (farm, node, module) farm_module_serving == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: An application serves clients, but a check of it fails.
          description: '{{ $labels.resource }} of module {{ $labels.module }} fails on {{ $labels.node }} of farm {{ $labels.farm }}. `farmctl module status {{ $labels.module }}` says what it saw.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/module-restarts.html'

      - alert: FarmModuleRestarts
        expr: max by (farm, node, module) (farm_module_restarts) >= 2
        labels: {severity: warning}
        annotations:
          summary: An application fails again and again.
          description: '{{ $labels.node }} of farm {{ $labels.farm }} has restarted module {{ $labels.module }} {{ $value }} times. After `max_loop` restarts it stays stopped.'
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/module-restarts.html'

      - alert: FarmStandbyBroken
        expr: max by (farm, node, module) (farm_trial_passed) == 0 unless on (farm, node, module) farm_module_serving == 1
        labels: {severity: warning}
        annotations:
          summary: An application does not start on its standby.
          description: If the other server of module {{ $labels.module }} fails, {{ $labels.node }} of farm {{ $labels.farm }} may not take over. `farmctl status` there says why the trial start failed.
          runbook_url: '{{ $externalURL }}/user/farmd/runbooks/switchover-refused.html'
