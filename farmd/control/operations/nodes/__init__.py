# SPDX-License-Identifier: Apache-2.0
"""Drains, patches, upgrades, removes and replaces nodes."""
