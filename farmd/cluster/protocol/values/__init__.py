# SPDX-License-Identifier: Apache-2.0
"""The protocol's messages, requests, commands and settings, and their binary form."""
