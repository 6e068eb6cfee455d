# SPDX-License-Identifier: Apache-2.0
"""Problems that are in no catalogue, for tests of those who show them."""


def made_up(severity, text, next_step, **more):
    """Return a problem of a status. Its code is made of its text, and `node` and `module` are its subject."""
    nodes, services = ([more[key]] if key in more else [] for key in ("node", "module"))
    subject = {"nodes": nodes, "services": services, "resource": ""}
    code = text.replace(" ", "-")
    return {"severity": severity, "text": text, "next_step": next_step, "code": code, "subject": subject, **more}
