# SPDX-License-Identifier: Apache-2.0
"""Publishing files, beside rsync."""
