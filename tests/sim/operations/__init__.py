# SPDX-License-Identifier: Apache-2.0
"""Planned operations on a cluster in memory. Start in `history`; `cluster` says which parts are the shipped ones."""
