# SPDX-License-Identifier: Apache-2.0
"""The sandbox in which a standby tries a module's application: a throw-away view of this server. Start in `__main__`.

It keeps a well-meaning application from doing harm. It is no barrier against a hostile program that runs as root.
"""
