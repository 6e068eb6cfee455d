# SPDX-License-Identifier: Apache-2.0
# For `promtool test rules`: what the recording rules compute.
rule_files: [../../farmd/status/metrics/files/farm-rules.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - {series: 'farm_up{job="farm",instance="node1",farm="web",node="node1",role="node"}', values: '1x40'}
      - {series: 'farm_up{job="farm",instance="node2",farm="web",node="node2",role="node"}', values: '0x40'}
      - {series: 'farm_up{job="farm",instance="w",farm="web",node="w",role="witness"}', values: '1x40'}
      - {series: 'farm_buckets{job="farm",instance="node1",farm="web",node="node1",group="default"}', values: '4096x40'}
      - {series: 'farm_buckets{job="farm",instance="node2",farm="web",node="node2",group="default"}', values: '4096x40'}
      - {series: 'farm_member_buckets{job="farm",instance="node1",farm="web",node="node1",group="default",member="node1"}', values: '1024x40'}
      - {series: 'farm_member_buckets{job="farm",instance="node2",farm="web",node="node2",group="default",member="node1"}', values: '1024x40'}
      - {series: 'farm_filter_packets_total{job="farm",instance="node1",farm="web",node="node1",rule="web",verdict="pass",reason="accept-own"}', values: '0+150x40'}
      - {series: 'farm_filter_packets_total{job="farm",instance="node1",farm="web",node="node1",rule="web",verdict="pass",reason="accept-held-socket"}', values: '0+30x40'}
      - {series: 'farm_filter_packets_total{job="farm",instance="node1",farm="web",node="node1",rule="web",verdict="drop",reason="drop-not-owner"}', values: '0+999x40'}
    promql_expr_test:
      - expr: farm:nodes_serving:sum
        eval_time: 8m
        exp_samples: [{labels: 'farm:nodes_serving:sum{farm="web"}', value: 1}]
      - expr: farm_member:buckets:ratio
        eval_time: 8m
        exp_samples: [{labels: 'farm_member:buckets:ratio{farm="web",group="default",member="node1"}', value: 0.25}]
      - expr: farm_node:packets_accepted:rate5m
        eval_time: 8m
        exp_samples: [{labels: 'farm_node:packets_accepted:rate5m{farm="web",node="node1"}', value: 12}]
