# SPDX-License-Identifier: Apache-2.0
"""Commands of several steps, each a generator of `Progress` over farmd's API. Start in `progress`.

They cannot live inside farmd, which restarts in the middle. farmctl runs the short ones itself. Planned work is in
`kinds`, and farmd starts `python -m farmd.control.operations` for it: see `runner`.
"""
