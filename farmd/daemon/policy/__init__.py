# SPDX-License-Identifier: Apache-2.0
"""Pure judgements about the engine's report: status, health, and what a command would break."""
