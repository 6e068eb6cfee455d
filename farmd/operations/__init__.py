# SPDX-License-Identifier: Apache-2.0
"""Commands of several steps, each a generator of `Progress` over farmd's API. Start in `progress`.

They cannot live inside farmd, which restarts in the middle. farmctl runs them itself; for the console, farmd starts
`python -m farmd.operations`. Running an operation again resumes it.
"""
