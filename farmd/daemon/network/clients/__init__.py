# SPDX-License-Identifier: Apache-2.0
"""Counts, weighs, blocks and ends the connections of this node's clients."""
