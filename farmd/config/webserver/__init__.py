# SPDX-License-Identifier: Apache-2.0
"""Reads the configuration of nginx and Apache for `module add`. Start in `outline`."""
