# SPDX-License-Identifier: Apache-2.0
"""The cluster's one configuration, from `farmctl apply` on one server to the same files on all.

`files` is what servers have alike, `revision` one version of it, `change_lock` says who may make the next: all pure.
`folder` checks such files and puts them in their place, `archive` keeps revisions. `farmd.daemon.changes.coordinator`
joins them. `history` lists revisions together with releases.
"""
