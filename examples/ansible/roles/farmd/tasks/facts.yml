# SPDX-License-Identifier: Apache-2.0
---
- name: Ask for the cluster's status
  ansible.builtin.command:
    argv: [farmctl, --json, status]
  register: farmd_status
  check_mode: false
  changed_when: false

- name: Name each database's primary
  ansible.builtin.set_fact:
    farmd_primaries: "{{ dict(farmd_served | map(attribute='name') | zip(farmd_served | map(attribute='nodes') | map('first'))) }}"
  vars:
    farmd_data: "{{ (farmd_status.stdout | from_json).data }}"
    farmd_served: "{{ farmd_data.verdicts | selectattr('name', 'in', farmd_data.pairs | default({})) | selectattr('nodes') | list }}"
