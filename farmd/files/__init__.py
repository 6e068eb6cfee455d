# SPDX-License-Identifier: Apache-2.0
"""Files that are equal on all nodes: versioned shared paths, upload folders, and the copying below them."""
