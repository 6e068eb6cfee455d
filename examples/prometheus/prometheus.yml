# SPDX-License-Identifier: Apache-2.0
rule_files: [farm-rules.yml, farm-alerts.yml]

scrape_configs:
  - job_name: farm
    scrape_interval: 10s
    scrape_timeout: 5s
    static_configs:
      - targets: [192.0.2.11:4805, 192.0.2.12:4805]
