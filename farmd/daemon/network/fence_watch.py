# SPDX-License-Identifier: Apache-2.0
"""The former place of what is now in `network.fence`."""

from farmd.daemon.network.fence import FenceMonitor as FenceWatch

__all__ = ["FenceWatch"]
