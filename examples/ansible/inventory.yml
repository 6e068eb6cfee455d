# SPDX-License-Identifier: Apache-2.0
---
farmd:
  hosts:
    node1: {ansible_host: 192.0.2.11}
    node2: {ansible_host: 192.0.2.12}
    node3: {ansible_host: 192.0.2.13}
  vars:
    ansible_user: root
    farmd_package: farmd_0.10.0_amd64.deb
    farmd_vip: 192.0.2.100
    farmd_port: 80
