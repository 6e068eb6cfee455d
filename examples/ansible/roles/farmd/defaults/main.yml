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

# The cluster's folder on the control node, as `farmctl apply DIR` takes it.
farmd_folder: ""
# A template of its farm.toml, and further folders of modules.
farmd_template: ""
farmd_modules: []
# For `farmctl apply`, such as [--prune] or [--accept=overwrite].
farmd_apply_options: []

# For a template of farm.toml: a [[member]] table for each node. It may also leave them out.
farmd_members: |-
  {% for member in farmd_member_tables %}
  [[member]]
  name = "{{ member.name }}"
  role = "{{ member.role }}"
  {% endfor %}
# The role sets this: for each mirror module that is served, the name of its primary.
farmd_primaries: {}
