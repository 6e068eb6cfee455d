# SPDX-License-Identifier: Apache-2.0
"""Pure values and pure functions that every other package builds on. Imports nothing of ours.

The files in this folder are the shapes of the API's requests and answers. Programs that use `farmd.client` import them,
so they keep their places; start in `answers`. All other values are in the packages below, by subject.
"""
