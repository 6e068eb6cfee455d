# SPDX-License-Identifier: Apache-2.0
"""Makes an application's databases and logins in their server, and loads dumps. A task: start in `__main__`."""
