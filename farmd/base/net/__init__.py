# SPDX-License-Identifier: Apache-2.0
"""HTTP, TLS, and the calls between farmd's own processes.

`httpd` uses only uvicorn's protocol: uvicorn's own server takes over signals, and closes connections that it has just
accepted.
"""
