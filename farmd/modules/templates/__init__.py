# SPDX-License-Identifier: Apache-2.0
"""What `module add` finds out about a service, to fill a template. Start in `catalogue`."""
