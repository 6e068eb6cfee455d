# SPDX-License-Identifier: Apache-2.0
"""What farmd costs its servers in processor time, memory and waiting."""
