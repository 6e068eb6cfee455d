# SPDX-License-Identifier: Apache-2.0
"""Pure values and pure functions that every other package builds on. Imports nothing of ours.

Owner maps are `bytes` and bitmaps are numbers, not lists: a failover waits for these functions, and a bitmap's bytes
are already the kernel's words.
"""
