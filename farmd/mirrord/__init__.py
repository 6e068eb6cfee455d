# SPDX-License-Identifier: Apache-2.0
"""Keeps a command of release a8d736c1 working: see `witness`."""
