# SPDX-License-Identifier: Apache-2.0
"""The Django and Node.js applications of the guide, on whole servers."""
