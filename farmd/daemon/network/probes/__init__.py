# SPDX-License-Identifier: Apache-2.0
"""Finds out whether clients and other nodes reach this node, and this node them."""
