# SPDX-License-Identifier: Apache-2.0
"""Mirrors: directories that are replicated synchronously between two nodes.

Start in `node`: the agent, a mirror's process on a node. `protocol` decides, without I/O, which node may be primary.
`connection` connects the two nodes. `datapath` is the mounted directory. `activitylog` remembers where the peer's
replica may differ, and `resync` makes both replicas equal again.
"""
