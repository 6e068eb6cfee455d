# SPDX-License-Identifier: Apache-2.0
"""Adds, changes, restarts, moves and removes modules."""
