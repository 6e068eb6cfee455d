# SPDX-License-Identifier: Apache-2.0
"""`farmctl module` and `farmctl drill`."""
