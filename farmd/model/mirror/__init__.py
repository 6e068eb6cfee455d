# SPDX-License-Identifier: Apache-2.0
"""A mirror's generations, its register and status, and the forecast of its failover."""
