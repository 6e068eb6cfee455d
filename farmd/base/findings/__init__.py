# SPDX-License-Identifier: Apache-2.0
"""Everything that farmd finds wrong: problems, warnings and refusals. Each has a stable code and is worded last.

`finding` has the types, `catalogue` every kind with its sentences, and `template` fills those in. Code decides by the
kind and the values, never by a sentence.
"""
