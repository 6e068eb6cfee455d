# SPDX-License-Identifier: Apache-2.0
"""Watches for what the core cannot see: a hanging disk, a shutdown, stray programs."""
