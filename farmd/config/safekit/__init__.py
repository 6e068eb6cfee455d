# SPDX-License-Identifier: Apache-2.0
"""Reads SafeKit's packages and their userconfig.xml."""
