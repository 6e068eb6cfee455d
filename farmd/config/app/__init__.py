# SPDX-License-Identifier: Apache-2.0
"""Reads `farm-app.toml`, which describes an application. Its author is not trusted. Start in `reader`."""
