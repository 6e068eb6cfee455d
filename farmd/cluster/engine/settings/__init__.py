# SPDX-License-Identifier: Apache-2.0
"""The engine's part of the configuration, and its keys."""
