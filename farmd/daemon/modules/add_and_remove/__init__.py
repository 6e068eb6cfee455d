# SPDX-License-Identifier: Apache-2.0
"""The plans of a module's addition and change, and what its removal gives back."""
