# SPDX-License-Identifier: Apache-2.0
"""Why the settings of a mirror, or the name of a store, are refused."""

from farmd.base.errors import BadRequest
from farmd.base.findings.catalogue.api import WRONG_TYPE
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MIRROR
from farmd.base.findings.finding import refusal

DIRECTORIES_OVERLAP = refusal(
    "directories-overlap",
    "{path}",
    "it {how} {theirs} of mirror {other}: both would write there",
    "A directory is in one mirror; choose another",
)
MIRROR_EXISTS = refusal(
    "mirror-exists",
    "mirror {mirror}",
    "{path} exists",
    "If the other node was set up anew, `create` it there with `--id` and that file's value of `mirror`. For a "
    "second mirror, choose another name",
)
MIRROR_PORT_HELD = refusal(
    "mirror-port-held", "{address}", "{holder} holds this TCP port", "End that process, or give the mirror another port"
)
NO_MIRROR_FILE = NO_SUCH_MIRROR.variant(
    text="{path} does not exist", remedy="See `farmctl status --verbose` and `farmctl mirror create`"
)

# ---- values ----

NOT_HOST_AND_PORT = WRONG_TYPE.variant(
    about="{text}", text="this is not HOST:PORT", remedy="Write for example 192.0.2.1:7800"
)
NOT_VOTERS = NOT_HOST_AND_PORT.variant(
    text="this is not NUMBER=HOST:PORT,...", remedy="Have the cluster write it: `farmctl node reload`"
)
NOT_A_SIZE = NOT_HOST_AND_PORT.variant(text="this is not a size", remedy="Write for example 512M, 20G or 2T")
BAD_SETTING = refusal(
    "mirror-setting-invalid", "{key} {value}", "{rule}", "Correct it and try again", raises=BadRequest
)
IMAGE_TOO_SMALL = BAD_SETTING.variant(about="image of {value} bytes", text="an image has at least {least_mib} MiB")
IMAGE_NOT_FIRST = BAD_SETTING.variant(
    about="image", text="only the first directory of a mirror can be an image", remedy="Name this one first"
)
IMAGE_WITH_EXCLUSIONS = BAD_SETTING.variant(
    about="exclude",
    text="in image mode the whole image is replicated: nothing can be excluded",
    remedy="Leave out the patterns, or the image",
)
PATH_NOT_ABSOLUTE = BAD_SETTING.variant(about="{value}", text="the path must begin with / and name a directory")
DIRECTORY_UNNAMED = BAD_SETTING.variant(
    about="directory {path}",
    text="the name of one of several directories has letters, digits, '.', '_' and '-', 64 at most",
    remedy="Give it one: NAME=PATH",
)
DIRECTORY_NAME_TAKEN = DIRECTORY_UNNAMED.variant(
    text="{theirs} has the name '{value}' already", remedy="Give one of them another name: NAME=PATH"
)
OWN_DIRECTORIES_OVERLAP = DIRECTORIES_OVERLAP.variant(
    text="it {how} {theirs}", remedy="Name each directory once, and none below another", raises=BadRequest
)
WITNESS_NEEDS_KEYS = refusal(
    "mirror-has-no-keys",
    "{arbiter}",
    "a witness takes no claim without a certificate, and this mirror has no keys",
    "Make keys: farmctl mirror keygen",
    raises=BadRequest,
)

# ---- stores ----

NOT_A_STORE = WRONG_TYPE.variant(about="{text}", text="this names no store", remedy="Write {forms}")
PASSWORD_IN_STORE_NAME = refusal(
    "password-in-store-name",
    "the store",
    "its name has a password in it, which everybody would see",
    "Write `id: ...` and `secret: ...` into {file} beside farm.toml, mode 0600",
    raises=BadRequest,
)
