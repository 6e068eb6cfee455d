# SPDX-License-Identifier: Apache-2.0
"""Turns keepalived.conf into modules.

`lines` expands includes, conditionals and parameters. `statements` finds blocks and words. `instances` translates one
node's file, and `modules` joins those of all nodes: start there. `folder` writes and reads the result.
"""
