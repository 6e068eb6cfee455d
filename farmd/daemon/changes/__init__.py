# SPDX-License-Identifier: Apache-2.0
"""Changes of the configuration: apply, reload, rollback, and the rules that they must pass."""
