# SPDX-License-Identifier: Apache-2.0
"""The real-time process that runs the membership protocol, its sockets, and the encryption between nodes.

Start in `process`. A node that has lost its filter while no daemon runs answers every SYN for a VIP that is sent to its
own MAC; the engine drains the node, but only a daemon repairs that. After an engine's death the node keeps the
sockets of connections that others have reset, because they look like live ones; a later drain waits for them.
"""
