# SPDX-License-Identifier: Apache-2.0
"""Turns keepalived.conf into modules.

`lines` expands includes, conditionals and parameters. `statements` finds blocks and words. `instances` translates one
node's VRRP, `virtual_servers` its LVS, and `modules` joins the files of all nodes: start there. `claims` lists all that
the import promises. `folder` writes and reads the result.
"""
