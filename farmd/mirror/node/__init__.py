# SPDX-License-Identifier: Apache-2.0
"""A mirror's *agent*: the process that runs one server's half of a mirror. A *node* is the server.

Start reading in `agent`. The core (`farmd.mirror.protocol`) decides what this node may do. This package carries out its
commands with files, sockets and child processes, and tells it what has happened.
"""
