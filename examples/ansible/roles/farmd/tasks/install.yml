# SPDX-License-Identifier: Apache-2.0
---
- name: Install from the repositories
  ansible.builtin.package:
    name: farmd
  when: farmd_package | length == 0

- name: Install from a file
  when: farmd_package | length > 0
  block:
    - name: Make a folder for the package
      ansible.builtin.tempfile:
        state: directory
      register: farmd_download
      changed_when: false
      check_mode: false

    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ farmd_package }}"
        dest: "{{ farmd_download.path }}/"
        mode: "0644"
      register: farmd_copy
      changed_when: false
      check_mode: false

    - name: Install the .deb
      ansible.builtin.apt:
        deb: "{{ farmd_copy.dest }}"
      when: farmd_package.endswith('.deb')

    - name: Install the .rpm
      ansible.builtin.dnf:
        name: "{{ farmd_copy.dest }}"
        # It comes from the control node, not from a repository.
        disable_gpg_check: true
      when: not farmd_package.endswith('.deb')
  always:
    - name: Remove the package's folder
      ansible.builtin.file:
        path: "{{ farmd_download.path }}"
        state: absent
      when: farmd_download.path is defined
      changed_when: false
      check_mode: false
