# SPDX-License-Identifier: Apache-2.0
"""Makes a backup now, and restores one. Start in `module`; `rebuild` is the part of `apply DIR --restore`.

`cluster` brings a whole cluster back from the repository that `operations.backup` fills.

The files are moved by `farmd.host.restore_tasks` on the node with the data, which `tasks` drives.
"""
