# SPDX-License-Identifier: Apache-2.0
"""Why something failed over: one sentence, and what every node did meanwhile, in milliseconds.

`book` says which events begin a story and when it is over, `sentence` says what happened, `timeline` shows the nodes:
all three are pure. `notice` sends the text by mail and webhook. `farmd.daemon.reports.stories` joins them. A fault that
moves nothing gets a story, too: `changes` says when, from the verdict that `farmd.daemon.reports.verdict` keeps.
`facts` records what `farmd.status.diagnosis.echoes` needs to put a story under its cause.

Each failover has one author, so people get one message: the lowest node of the new view, or a module's own node. A
story ends after four quiet seconds or ten minutes; after eight seconds people get a first message. The author asks all
nodes what they did, and corrects for their clocks. A lost node is asked when it is back, which turns "fell silent" into
its cause. A story that farmd was following when it was killed is not written; its events stay in the log.

One log for the whole cluster was rejected: nodes would have to agree on it while they lose each other.
"""
