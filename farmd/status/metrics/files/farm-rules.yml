# SPDX-License-Identifier: Apache-2.0
# Recording rules for people's own dashboards and alerts; the dashboard that comes with farmd works without them.
groups:
  - name: farm.rules
    rules:
      # Nodes that serve under a valid lease.
      - record: farm:nodes_serving:sum
        expr: sum by (farm) (farm_up{role="node"})
      # A member's part of the buckets of each group, 0 to 1.
      - record: farm_member:buckets:ratio
        expr: |
          max by (farm, group, member) (farm_member_buckets)
          / on (farm, group) group_left ()
          max by (farm, group) (farm_buckets)
      # Packets for VIPs that each node passed to its stack, a second.
      - record: farm_node:packets_accepted:rate5m
        expr: sum by (farm, node) (rate(farm_filter_packets_total{verdict="pass"}[5m]))
