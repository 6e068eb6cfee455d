# SPDX-License-Identifier: Apache-2.0
"""The long forms of the simulators, with their mutants."""
