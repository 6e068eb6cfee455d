# SPDX-License-Identifier: Apache-2.0
---
- name: Apply a module
  vars:
    farmd_module_name: "{{ farmd_module.rstrip('/') | basename }}"
    farmd_staged: "{{ farmd_stage.path }}/modules/{{ farmd_module_name }}"
  block:
    - name: Copy module {{ farmd_module }}
      ansible.builtin.copy:
        src: "{{ farmd_module.rstrip('/') }}/"
        dest: "{{ farmd_staged }}/"
        mode: preserve
      changed_when: false

    - name: Compare module {{ farmd_module }}
      ansible.builtin.shell: |
        files() { cd "$1" && { find . -type f -exec sha256sum {} +; find . -type f -perm -u+x; } | sort; }
        test "$(files {{ farmd_staged | quote }})" = "$(files /etc/farmd/modules/{{ farmd_module_name | quote }})"
      register: farmd_compared
      failed_when: false
      changed_when: farmd_compared.rc != 0

    - name: Put in force module {{ farmd_module }}
      ansible.builtin.command:
        argv: [farmctl, --json, module, add, --yes, "{{ farmd_staged }}"]
      when: farmd_compared is changed and not ansible_check_mode
      register: farmd_result
      no_log: true
      failed_when: false
      changed_when: true

    - name: Report errors
      ansible.builtin.import_tasks: report.yml
