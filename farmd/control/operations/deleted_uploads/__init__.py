# SPDX-License-Identifier: Apache-2.0
"""Confirms the deletion of uploads, or brings them back."""
