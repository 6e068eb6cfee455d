# SPDX-License-Identifier: Apache-2.0
"""The engine's work in the kernel besides bitmaps and lease: SYN replays, VIP announcements, routes."""
