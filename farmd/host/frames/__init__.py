# SPDX-License-Identifier: Apache-2.0
"""Raw frames: ARP, neighbour discovery, and probes of the network."""
