# SPDX-License-Identifier: Apache-2.0
"""This node's side of a mirror: its files, mounts and child processes."""
