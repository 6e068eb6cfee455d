# SPDX-License-Identifier: Apache-2.0
"""Commands that only read: status, events, stories, counters, diagnosis."""
