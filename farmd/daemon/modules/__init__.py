# SPDX-License-Identifier: Apache-2.0
"""Decides where each module runs, and runs those of this node."""
