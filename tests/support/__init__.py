# SPDX-License-Identifier: Apache-2.0
"""Helpers that tests in several folders share."""
