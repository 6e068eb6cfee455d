# SPDX-License-Identifier: Apache-2.0
---
- name: Invite {{ farmd_newcomer }}
  ansible.builtin.command:
    argv: [farmctl, --json, invite]
  delegate_to: "{{ farmd_leader }}"
  register: farmd_result
  no_log: true
  failed_when: false
  changed_when: true

- name: Report errors
  ansible.builtin.import_tasks: report.yml

- name: Join {{ farmd_newcomer }}
  ansible.builtin.command:
    argv: "{{ ['farmctl', 'join', '--yes', farmd_invitation.address, '-'] + (['--witness'] if farmd_only_votes | bool else []) }}"
    # Every user of a server can read a command line.
    stdin: "{{ farmd_invitation.token }}"
  vars:
    farmd_invitation: "{{ (farmd_result.stdout | from_json).data }}"
    farmd_only_votes: "{{ hostvars[farmd_newcomer].farmd_witness | default(false) }}"
  delegate_to: "{{ farmd_newcomer }}"
  register: farmd_result
  no_log: true
  failed_when: false
  changed_when: true

- name: Report errors
  ansible.builtin.import_tasks: report.yml
