# SPDX-License-Identifier: Apache-2.0
"""Has applications and stacks use the files of a new version, and finds the data that they keep on one node only."""
