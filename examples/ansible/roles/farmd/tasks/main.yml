# SPDX-License-Identifier: Apache-2.0
---
- name: Look for farmd
  ansible.builtin.stat:
    path: /usr/bin/farmctl
  register: farmd_program

# Never an upgrade: `farmctl upgrade` takes one server after the other, and checks each.
- name: Install farmd
  ansible.builtin.include_tasks: install.yml
  when: not farmd_program.stat.exists

- name: Form or extend the cluster
  ansible.builtin.import_tasks: cluster.yml
  run_once: true

- name: Work with the cluster
  run_once: true
  delegate_to: "{{ farmd_leader }}"
  # A check has formed no cluster that it could ask.
  when: farmd_joined | length > 0 or not ansible_check_mode
  block:
    - name: Apply the files
      ansible.builtin.import_tasks: apply.yml
      when: farmd_folder | length > 0 or farmd_template | length > 0 or farmd_modules | length > 0

    - name: Set facts
      ansible.builtin.import_tasks: facts.yml
