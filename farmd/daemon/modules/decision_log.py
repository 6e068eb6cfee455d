# SPDX-License-Identifier: Apache-2.0
"""The former place of what is now in `modules.status`."""

from farmd.daemon.modules.status import DecisionLog, decisions

__all__ = ["DecisionLog", "decisions"]
