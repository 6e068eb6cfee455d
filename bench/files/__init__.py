# SPDX-License-Identifier: Apache-2.0
"""Comparing and publishing files, beside rsync."""
