# SPDX-License-Identifier: Apache-2.0
"""Reads farm.toml and farm.key."""
