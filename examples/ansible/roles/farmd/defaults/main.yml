# SPDX-License-Identifier: Apache-2.0
---
# All servers of the cluster, also those that --limit leaves out.
farmd_servers: "{{ groups['farmd'] }}"
# A .deb or .rpm on the control node. Empty: the package farmd of the servers' repositories.
farmd_package: ""

# Only for a new cluster. farmd_vip and farmd_port have no default.
farmd_name: web
farmd_timing: default
# For one server, when it joins: it votes and serves no clients.
farmd_witness: false

# A template of farm.toml, with {{ farmd_members }} in place of the [[member]] tables. Empty: farm.toml is left alone.
farmd_template: ""
# Folders of modules on the control node. Modules that are not listed are left alone.
farmd_modules: []
