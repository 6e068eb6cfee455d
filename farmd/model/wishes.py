# SPDX-License-Identifier: Apache-2.0
"""Aliases for programs that call `farmd.client` and were written for release 80bd2e1d."""

from farmd.model.module_options import MirrorOptions as MirrorWishes
from farmd.model.module_options import ReadyOptions as ReadyWishes

__all__ = ["MirrorWishes", "ReadyWishes"]
