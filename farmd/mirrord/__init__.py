# SPDX-License-Identifier: Apache-2.0
"""Keeps a command of the first release working: see `witness`."""
