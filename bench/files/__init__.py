# SPDX-License-Identifier: Apache-2.0
"""Publishing files and spreading uploads, beside rsync."""
