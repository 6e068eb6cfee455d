# SPDX-License-Identifier: Apache-2.0
"""What a mirror costs its application, and how fast it recovers."""
