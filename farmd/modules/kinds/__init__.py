# SPDX-License-Identifier: Apache-2.0
"""What a module runs: plain services, an application, a stack or a guest. Start in `workload`."""
