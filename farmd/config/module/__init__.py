# SPDX-License-Identifier: Apache-2.0
"""Reads and writes module.toml, and finds modules in their folders."""
