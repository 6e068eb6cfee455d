# SPDX-License-Identifier: Apache-2.0
"""Asks the tiebreaker which replica counts."""
