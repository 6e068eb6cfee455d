# SPDX-License-Identifier: Apache-2.0
"""This node's place in the cluster: join, drain, leave, the tiebreaker."""
