# SPDX-License-Identifier: Apache-2.0
"""What a person waits for at each door, at a usual size and at ten times that. Start with `doors`."""
