# SPDX-License-Identifier: Apache-2.0
"""Adds, updates and removes a stack. `add` and `update` make a release, and `deploy` is the operation that takes it."""
