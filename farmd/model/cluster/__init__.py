# SPDX-License-Identifier: Apache-2.0
"""Nodes, views, and which node owns which bucket.

Owner maps are `bytes` and bitmaps are numbers, not lists: a failover waits for these functions, and a bitmap's bytes
are already the kernel's words.
"""
