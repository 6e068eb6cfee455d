# SPDX-License-Identifier: Apache-2.0
"""Checks tell if an application is healthy. Each kind has a file; `probe` is their interface, `kinds` their list."""
