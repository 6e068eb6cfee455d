# SPDX-License-Identifier: Apache-2.0
"""Keeps the agents of shared paths and upload folders running, and clients away while files are lacking."""
