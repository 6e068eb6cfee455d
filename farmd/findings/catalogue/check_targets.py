# SPDX-License-Identifier: Apache-2.0
"""Refusals of a check whose target no server could answer."""

from farmd.findings.finding import refusal

CHECK_HOST = refusal(
    "check-target-malformed",
    "{file}",
    'check {check} asks "{host}", which is neither an IP address nor a host\'s name',
    "Write an address such as 192.0.2.1 or [2001:db8::1], or a name such as www.example.com",
)
CHECK_URL = CHECK_HOST.variant(
    text="the URL of check {check} has a space or a character that is not ASCII ({character})",
    remedy="Write it as it is sent: %20 for a space, and a host's name in its xn-- form",
)
