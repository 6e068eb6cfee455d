# SPDX-License-Identifier: Apache-2.0
"""Prometheus: what a node's API says, as metrics; and the dashboard, rules and alerts that read them.

`catalogue` names every metric, `families` maps answers to them without any side effect, `exporter` fetches and maps
the answers on every scrape, and `server` answers HTTP.

The exporter only reads the API, and leaves out what it could not get. Counters made of events are kept in a file with
the last event's id (`totals`), because the event log forgets.
"""
