# SPDX-License-Identifier: Apache-2.0
"""What runs on the nodes. Here is a module's life: states, failover rules, scripts, and who starts and watches them.

Start in `supervisor`. The folders hold its checks, the proxy before it, and applications, stacks and guests.
"""
