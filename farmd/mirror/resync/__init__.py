# SPDX-License-Identifier: Apache-2.0
"""Makes the peer's replica equal to the primary's: from the activity log, or by comparing both replicas.

`farmd.mirror.node.replication.resync` chooses between these two ways. For the first, start reading in `steps`;
`log_resync` runs on the primary, and `log_target` on the peer. For the second, start in `checksum_pass`.
"""
