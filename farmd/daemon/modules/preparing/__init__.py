# SPDX-License-Identifier: Apache-2.0
"""Prepares this node for its applications, stacks and guests, and keeps their secrets equal."""
