# SPDX-License-Identifier: Apache-2.0
"""What the engine does in the kernel beside bitmaps and lease: replays, announcements, routes."""
