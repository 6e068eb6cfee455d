# SPDX-License-Identifier: Apache-2.0
"""What every package needs of the operating system: errors for people, clocks, durable writes, HTTP and RPC."""
