# SPDX-License-Identifier: Apache-2.0
"""Why something failed over: one sentence, and what every node did meanwhile, in milliseconds.

`book` says which events begin a story and when it is over, `sentence` says what happened, `timeline` shows the nodes:
all three are pure. `notice` sends the text by mail and webhook. `farmd.daemon.admin.stories` joins them.
"""
