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
  - Start:
      - start/choosing.md
      - start/lab.md
      - start/install.md
      - start/website.md
      - start/django.md
  - Sites:
      - how-to/application.md
      - how-to/application-database.md
      - how-to/maintenance.md
      - how-to/migrations.md
      - how-to/deploy.md
      - how-to/proxy.md
      - how-to/uploads.md
      - how-to/wordpress.md
      - how-to/block-clients.md
  - Databases:
      - how-to/database.md
      - how-to/change-database.md
      - how-to/test-failover.md
      - how-to/backup-restore.md
  - Other services:
      - how-to/containers.md
      - how-to/virtual-machine.md
      - how-to/own-service.md
      - how-to/single-instance.md
  - Network:
      - how-to/switches.md
      - how-to/firewall.md
      - how-to/floating-vip.md
      - how-to/rented-servers.md
      - how-to/bgp.md
      - how-to/tiebreaker.md
  - Move here:
      - how-to/from-keepalived.md
      - how-to/from-safekit.md
  - Operate:
      - how-to/change-config.md
      - how-to/cluster-folder.md
      - how-to/add-remove-node.md
      - how-to/reboot.md
      - how-to/go-back.md
      - how-to/watch.md
      - how-to/monitoring.md
  - How it works:
      - explain/overview.md
      - explain/replication.md
      - explain/failures.md
      - explain/security.md
  - Runbooks: runbooks/README.md
  - Reference: [reference/README.md, limits.md, figures.md, glossary.md]
