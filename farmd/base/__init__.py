# SPDX-License-Identifier: Apache-2.0
"""The basics that every package needs: errors for people, clocks, durable writes, HTTP and RPC."""
