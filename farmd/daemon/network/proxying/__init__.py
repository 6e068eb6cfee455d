# SPDX-License-Identifier: Apache-2.0
"""Keeps this node's HAProxies, and what stands behind them, as the view has them. Start in `proxies`."""
