# SPDX-License-Identifier: Apache-2.0
"""A mirror's *agent*: the process that runs one server's half of a mirror. A *node* is the server.

Start reading in `agent`. The core (`farmd.mirror.protocol`) decides what this node may do. This package carries out its
commands with files, sockets and child processes, and reports to it what has happened.

Words:

    mirror's folder    where the agent keeps `mirror.toml` and all that the node must remember; `folder` in the code.
                       In other phrases, such as "a folder above it", a folder is any directory
    backing directory  the real directory with this node's replica. A *guard mount* hides it from programs
                       (`datapath.guard_mounts`)
    bypassed           programs may have written to the replica without the mirror. The flag `guard_mounts.BYPASSED`
                       keeps that on disk, and its docstring lists the causes
    touched            the core's word for bypassed (the event `ReplicaTouched`)
    record             what the core must still know after a crash, such as the replica's generation
    journal            the file of the activity log
    stream             the connection that brings each change from the primary to the secondary
    gate               whether a write may return: never, together with the peer, or alone (`AckGate`)
    checksum engine    compares two trees, and can make them equal. One run of it is a *pass*
    memo               the checksum engine's list of files on a node. It lets a pass skip files unchanged on both nodes
"""
