# SPDX-License-Identifier: Apache-2.0
"""Keeps shared paths equal on all nodes, in numbered versions. It runs as a process of its own, the *sync agent*.

`versions` and `changes` decide, and are pure. `store` keeps a path's versions, and `live` the directory that programs
use. `transaction` takes one node to another version, `publication` all nodes, and `catch_up` a node that was away.
"""
