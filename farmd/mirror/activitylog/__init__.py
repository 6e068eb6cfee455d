# SPDX-License-Identifier: Apache-2.0
"""The activity log: names what the secondary may lack of the primary's files. Each change waits for its entry.

Start reading in `extents`, which says what an entry covers. `activitylog` makes the decisions, and `log_manager` feeds
it with the data path's events. `journal` and `journal_file` keep the log on disk.
"""
