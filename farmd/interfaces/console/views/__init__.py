# SPDX-License-Identifier: Apache-2.0
"""What each page of the console shows, computed from the answers of the API."""
