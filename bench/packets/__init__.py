# SPDX-License-Identifier: Apache-2.0
"""What the filter costs for each packet, and for an upload."""
