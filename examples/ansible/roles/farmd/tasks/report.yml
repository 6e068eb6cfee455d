# SPDX-License-Identifier: Apache-2.0
# Shows why a task with no_log has failed. farmctl writes tokens and the text of files to stdout, which stays hidden.
---
- name: Stop if farmctl has failed
  ansible.builtin.fail:
    msg: "{{ farmd_result.stderr | default('', true) or farmd_result.msg }}"
  when: farmd_result is not skipped and farmd_result.rc | default(1) != 0
