# SPDX-License-Identifier: Apache-2.0
"""Reads the configuration of nginx, Apache and Caddy for `module add`. Start in `outline`."""
