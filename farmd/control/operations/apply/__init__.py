# SPDX-License-Identifier: Apache-2.0
"""A cluster as a folder: `farmctl export`, and `farmctl apply DIR`."""
