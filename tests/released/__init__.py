# SPDX-License-Identifier: Apache-2.0
"""What releases offer and store, which every later version must keep. Files and folders are named by commits."""
