# SPDX-License-Identifier: Apache-2.0
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [farm-rules.yml, farm-alerts.yml]

scrape_configs:
  - job_name: farm
    static_configs:
      - targets: [192.0.2.11:4805, 192.0.2.12:4805]
