# SPDX-License-Identifier: Apache-2.0
"""Values of secrets that a careless writer of an `EnvironmentFile` would change."""

AWKWARD = {
    "QUOTES": "'a' \"b\" `id` $(id) $HOME ${HOME} $$ %h %%",
    "BACKSLASHES": '\\n \\\\ \\" \\\n\\',
    "LINES": "-----BEGIN-----\r\n\n# no comment\nPORT=1\n-----END-----\n",
    "BLANKS": " \t padded \t ",
    "CONTROLS": "\x01\x1b[2J\x7f\r",
    "LETTERS": "grüß 日本 \U0001f511",
    "NOTHING": "",
}
