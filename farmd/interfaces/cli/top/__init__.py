# SPDX-License-Identifier: Apache-2.0
"""`farmctl top`: `polling` asks the nodes, `screen` draws, `live` owns the terminal. Start in `command`."""
