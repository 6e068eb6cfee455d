# SPDX-License-Identifier: Apache-2.0
"""Which node owns which bucket: quorum leases over heartbeats, as a pure state machine and its messages.

Start reading in `core`. Nothing here opens a socket, reads a clock or draws a random number.

The *shell* is the code that runs a core and carries out its commands: the engine, or a simulator. An *incarnation* is
one run of a node's engine, from its start to its end. Its boot id names it.
"""
