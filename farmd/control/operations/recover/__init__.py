# SPDX-License-Identifier: Apache-2.0
"""`farmctl recover`: ends an outage that waits for a person. Start in `plan`, which decides; `steps` acts."""
