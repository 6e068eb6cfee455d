# SPDX-License-Identifier: Apache-2.0
"""What farmd puts on a server: one source for the .deb, the .rpm and an installation from a wheel."""
