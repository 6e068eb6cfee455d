# SPDX-License-Identifier: Apache-2.0
"""Keeps shared paths equal on all nodes, in numbered versions. It runs as a process of its own, the *sync agent*.

`versions` and `changes` decide, and are pure. `version_store` keeps a path's versions, each a manifest of blobs.
`live` is the directory that programs use, and `stage` changes it. `transaction` takes one node to another version, and
`coordinator` all nodes, for a `publication` or a `deployment`. `catch_up` is for a node that was away.
"""
