# SPDX-License-Identifier: Apache-2.0
---
- name: Run a farmd cluster
  hosts: farmd
  become: true
  roles:
    - farmd
