# SPDX-License-Identifier: Apache-2.0
"""The former place of what is now in `network.listeners`."""

from farmd.daemon.network.listeners import ListenerMemory

__all__ = ["ListenerMemory"]
