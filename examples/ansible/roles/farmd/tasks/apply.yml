# SPDX-License-Identifier: Apache-2.0
---
- name: Apply the cluster's folder
  block:
    - name: Copy the files to a private folder on one node
      check_mode: false
      diff: false
      block:
        - name: Make the folder
          ansible.builtin.tempfile:
            state: directory
          register: farmd_stage
          changed_when: false

        - name: Copy farm.toml and the modules
          ansible.builtin.copy:
            src: "{{ farmd_folder.rstrip('/') }}/"
            dest: "{{ farmd_stage.path }}/"
            mode: preserve
          when: farmd_folder | length > 0
          changed_when: false

        - name: Ask for the members
          ansible.builtin.command:
            argv: [farmctl, --json, status]
          register: farmd_status
          when: farmd_template | length > 0
          changed_when: false

        - name: Write farm.toml from its template
          ansible.builtin.template:
            src: "{{ farmd_template }}"
            dest: "{{ farmd_stage.path }}/farm.toml"
            mode: "0600"
          vars:
            farmd_member_tables: "{{ (farmd_status.stdout | from_json).data.members }}"
          when: farmd_template | length > 0
          changed_when: false

        - name: Copy single modules
          ansible.builtin.copy:
            src: "{{ item.rstrip('/') }}"
            dest: "{{ farmd_stage.path }}/modules/"
            mode: preserve
          loop: "{{ farmd_modules }}"
          changed_when: false

    - name: Bring the cluster to what they say
      farmd_apply:
        path: "{{ farmd_stage.path }}"
        options: "{{ farmd_apply_options }}"
  always:
    - name: Remove the private folder
      ansible.builtin.file:
        path: "{{ farmd_stage.path }}"
        state: absent
      when: farmd_stage.path is defined
      check_mode: false
      diff: false
      changed_when: false
