# SPDX-License-Identifier: Apache-2.0
"""The activity log: names what the secondary may lack of the primary's files. Each change waits for its entry."""
