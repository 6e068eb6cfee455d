# SPDX-License-Identifier: Apache-2.0
"""The daemon's HTTP servers, and the description of its API."""
