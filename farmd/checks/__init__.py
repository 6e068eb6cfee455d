# SPDX-License-Identifier: Apache-2.0
"""Checks tell whether an application is well. Each kind has a file; `probe` is their interface, `kinds` their list."""
