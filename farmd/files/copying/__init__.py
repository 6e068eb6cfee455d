# SPDX-License-Identifier: Apache-2.0
"""Compares, copies and changes directory trees, for mirrors and for shared paths.

Start in `checksum`, the engine that finds and mends differences. `beneath` opens files without leaving a tree.
"""
