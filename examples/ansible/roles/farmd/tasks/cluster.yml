# SPDX-License-Identifier: Apache-2.0
---
- name: Ask each server whether it is a member
  ansible.builtin.stat:
    path: /etc/farmd/farm.toml
  delegate_to: "{{ item }}"
  loop: "{{ farmd_servers }}"
  ignore_unreachable: true
  register: farmd_asked

- name: Tell members from new servers
  ansible.builtin.set_fact:
    farmd_joined: "{{ farmd_answers | selectattr('stat.exists') | map(attribute='item') | list }}"
    farmd_new: "{{ farmd_answers | rejectattr('stat.exists') | map(attribute='item') | select('in', ansible_play_batch) | list }}"
    farmd_silent: "{{ farmd_asked.results | rejectattr('stat', 'defined') | map(attribute='item') | list }}"
  vars:
    farmd_answers: "{{ farmd_asked.results | selectattr('stat', 'defined') | list }}"

- name: Refuse to form a second cluster
  ansible.builtin.fail:
    msg: >-
      {{ farmd_silent | join(', ') }} cannot be reached, and may have the cluster already.
      Run this again when all servers answer, or take those out of farmd_servers.
  when: farmd_joined | length == 0 and farmd_silent | length > 0

- name: Choose the server that takes the orders
  ansible.builtin.set_fact:
    farmd_leader: "{{ (farmd_joined + farmd_new | reject('in', farmd_witnesses) | list) | first }}"
  vars:
    farmd_witnesses: >-
      {{ farmd_new | map('extract', hostvars) | selectattr('farmd_witness', 'defined') | selectattr('farmd_witness')
      | map(attribute='inventory_hostname') | list }}

# An init or join that was interrupted may have written the files, and started nothing.
- name: Start farmd on the members
  ansible.builtin.systemd:
    name: "{{ item.1 }}"
    state: started
  delegate_to: "{{ item.0 }}"
  loop: "{{ farmd_joined | select('in', ansible_play_batch) | product(['farmd', 'farm-web', 'farm-drain']) | list }}"

- name: Form the cluster
  ansible.builtin.command:
    argv: [farmctl, init, --yes, "--vip={{ farmd_vip }}", "--port={{ farmd_port }}", "--name={{ farmd_name }}", "--timing={{ farmd_timing }}"]
  delegate_to: "{{ farmd_leader }}"
  when: farmd_joined | length == 0
  register: farmd_result
  # It prints an invitation. The next task shows errors.
  no_log: true
  failed_when: false
  changed_when: true

- name: Report errors
  ansible.builtin.import_tasks: report.yml

- name: Let the new servers join, one after the other
  ansible.builtin.include_tasks:
    file: join.yml
    apply:
      run_once: true
  loop: "{{ farmd_new | reject('eq', farmd_leader) | list }}"
  loop_control:
    loop_var: farmd_newcomer
  when: not ansible_check_mode
