# SPDX-License-Identifier: Apache-2.0
"""Reads and writes mirror.toml."""
