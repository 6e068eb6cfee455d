# SPDX-License-Identifier: Apache-2.0
"""Reads configuration files: every error is reported with file, line, column and next step.

A reader returns a whole, checked value or raises `ConfigError`. It checks syntax, then the schema, then the meaning,
and reports all errors of the first step that has any. Places are found by a second parse, only after an error
(`toml_text`). SafeKit's files end in the same `ModuleConfig` as module.toml, so no other package knows both.

Every change of a TOML text goes through `edit`.
"""
