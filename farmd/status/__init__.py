# SPDX-License-Identifier: Apache-2.0
"""What a cluster says of itself: its verdict and causes, the stories of failovers, traffic, and metrics."""
