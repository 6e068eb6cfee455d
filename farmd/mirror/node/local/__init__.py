# SPDX-License-Identifier: Apache-2.0
"""This node's side of a mirror: its files, mounts and child processes.

The mirror's folder holds:

    mirror.toml    the settings; `started-with` has those of the last start, for use while mirror.toml has an error
    record         what the core must know after a crash; `register` is the node's own, with the arbiter `operator`
    journal        the activity log
    directories    the identities of the replicated directories
    verified       what the last verify found. While it is set, a target reads its replica past the page cache
    bypassed       programs may have written without the mirror; set until this replica is promoted or resynced
    arbiters       the arbiter that this node asks, and those that it has left
    stopped-at     the time of an orderly stop
    unwatched      no agent watches the guard mounts; if it survives a boot, the next resync compares everything
    repairing      the next resync compares everything
    last-events    what happened while no farmd listened
    receiver/      all that the confined child may write besides the replica
"""
