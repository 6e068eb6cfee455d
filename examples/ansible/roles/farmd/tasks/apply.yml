# SPDX-License-Identifier: Apache-2.0
# The files go to a private folder first: /etc/farmd gets only what all servers have checked.
---
- name: Bring the files to all servers
  check_mode: false
  diff: false
  block:
    - name: Make a folder for the files
      ansible.builtin.tempfile:
        state: directory
      register: farmd_stage
      changed_when: false

    - name: Apply farm.toml
      when: farmd_template | length > 0
      block:
        - name: Read the members
          ansible.builtin.script:
            cmd: members.py
            executable: /usr/lib/farmd/bin/python3
          register: farmd_tables
          changed_when: false

        - name: Write farm.toml
          ansible.builtin.template:
            src: "{{ farmd_template }}"
            dest: "{{ farmd_stage.path }}/farm.toml"
            mode: "0600"
          vars:
            farmd_members: "{{ farmd_tables.stdout_lines | join('\n') | trim }}"
          changed_when: false

        - name: Put farm.toml in force
          ansible.builtin.command:
            argv: [farmctl, --json, "{{ 'diff' if ansible_check_mode else 'apply' }}", "{{ farmd_stage.path }}/farm.toml"]
          register: farmd_result
          no_log: true
          failed_when: false
          changed_when: farmd_result.rc == 0 and (farmd_result.stdout | from_json).data.difference | length > 0

        - name: Report errors
          ansible.builtin.import_tasks: report.yml

    - name: Apply the modules
      ansible.builtin.include_tasks:
        file: module.yml
        apply:
          run_once: true
          delegate_to: "{{ farmd_leader }}"
      loop: "{{ farmd_modules }}"
      loop_control:
        loop_var: farmd_module
  always:
    - name: Remove the files' folder
      ansible.builtin.file:
        path: "{{ farmd_stage.path }}"
        state: absent
      when: farmd_stage.path is defined
      changed_when: false
