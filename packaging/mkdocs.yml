# SPDX-License-Identifier: Apache-2.0
# The manual as a static site: `packaging/manual.py --site FOLDER`. It loads nothing from other hosts.
site_name: farmd
docs_dir: ../docs
site_dir: ../.build/manual/html
use_directory_urls: false
exclude_docs: design/
theme: {name: mkdocs, highlightjs: false}
markdown_extensions: [tables, pymdownx.superfences, {pymdownx.highlight: {use_pygments: false}}]
nav:
  - Home: README.md
  - Start: [faq.md, start/choosing.md, start/requirements.md, start/lab.md, start/install.md, start/website.md, limits.md, figures.md]
  - Services:
      - how-to/sync-files.md
      - how-to/uploads.md
      - how-to/deploy.md
      - how-to/proxy.md
      - how-to/application.md
      - how-to/django.md
      - how-to/wordpress.md
      - how-to/caddy.md
      - how-to/postgresql.md
      - how-to/mariadb.md
      - how-to/redis.md
      - how-to/change-module.md
      - how-to/update-application.md
      - how-to/test-failover.md
      - how-to/own-service.md
      - how-to/ocf-agents.md
      - how-to/single-instance.md
      - how-to/follow-module.md
      - how-to/floating-vip.md
      - how-to/patroni-kubernetes.md
      - how-to/samba.md
      - how-to/nfs.md
      - how-to/containers.md
      - how-to/virtual-machine.md
      - how-to/standalone-mirror.md
      - how-to/from-keepalived.md
      - how-to/from-lvs.md
      - how-to/from-safekit.md
  - Cluster:
      - how-to/switches.md
      - how-to/rented-servers.md
      - how-to/provider-ip.md
      - how-to/load-balancer.md
      - how-to/bgp.md
      - how-to/firewall.md
      - how-to/http3.md
      - how-to/tiebreaker.md
      - how-to/change-config.md
      - how-to/timing.md
      - how-to/add-remove-node.md
      - how-to/reboot.md
      - how-to/upgrade.md
      - how-to/changes.md
      - how-to/operations.md
      - how-to/go-back.md
      - how-to/backup-restore.md
      - how-to/top.md
      - how-to/block-clients.md
      - how-to/console.md
      - how-to/monitoring.md
      - how-to/cluster-folder.md
      - how-to/ansible.md
  - Runbooks: runbooks/README.md
  - Explanation:
      [explain/overview.md, explain/balancing.md, explain/connections.md, explain/quorum.md, explain/replication.md, explain/failures.md, explain/security.md]
  - Reference: reference/README.md
  - Glossary: glossary.md
