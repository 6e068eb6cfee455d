# SPDX-License-Identifier: Apache-2.0
"""Keeps the two replicas equal: the stream of changes, resyncs and comparisons."""
