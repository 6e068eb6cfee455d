# SPDX-License-Identifier: Apache-2.0
"""Lets a node's share follow what its clients get. Start in `core`; `daemon/network/clients/balancing` is its shell."""
