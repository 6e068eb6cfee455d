# SPDX-License-Identifier: Apache-2.0
"""The callers, events, resources and state tables of the running processes."""
