# SPDX-License-Identifier: Apache-2.0
"""`farm-web`: the one process that takes commands from the network, for people and for other nodes.

It has no rights, no state, and no secret except its certificate's key. It passes requests for `/v1/` on to farmd,
together with the caller's credentials. farmd decides what the caller may do (`farmd.control.access`).
"""
