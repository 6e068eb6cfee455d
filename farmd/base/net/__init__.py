# SPDX-License-Identifier: Apache-2.0
"""HTTP, TLS, and the calls between farmd's own processes."""
