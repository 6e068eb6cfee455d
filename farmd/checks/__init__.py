# SPDX-License-Identifier: Apache-2.0
"""What tells whether an application is well: one file a kind of check, one small interface (`probe`), one list."""
