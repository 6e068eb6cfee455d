# SPDX-License-Identifier: Apache-2.0
"""Why a mirror's directories or image cannot be used, guarded or removed."""

from farmd.base.errors import FarmError, KernelError
from farmd.base.findings.catalogue.module_commands import NO_SUCH_MIRROR
from farmd.base.findings.catalogue.system import FILE_UNREADABLE, PROGRAM_MISSING
from farmd.base.findings.finding import refusal

GUARD_MOUNTS_FAILED = refusal("guard-mounts-failed", "farmctl mirror cover", "{cause}", "Fix that, then run it again")
GUARD_MOUNT_REFUSED = GUARD_MOUNTS_FAILED.variant(
    about="{path}",
    text="it cannot be guarded ({cause})",
    remedy="Make sure that the directory is there; mirrors need root and a kernel that lets them mount",
    raises=FarmError,
)
BACKING_DIRECTORY_IN_USE = refusal(
    "backing-directory-in-use",
    "{path}",
    "these use the backing directory without the mirror, and might write there: {programs}",
    "Stop, unmount or detach them. Use the directory again when this node is primary",
)
MIRROR_STILL_RUNS = refusal(
    "mirror-still-runs",
    "mirror {mirror}",
    "it still runs, or a process of its last run hangs",
    "Stop it first: `farmctl mirror stop {mirror}`. If that does not help, end what `fuser -v {path}` lists",
)
MIRROR_WAS_REMOVED = NO_SUCH_MIRROR.variant(text="it was removed", remedy="See `farmctl mirror create`")
DIRECTORY_UNREACHABLE = refusal(
    "mirror-directory-unreadable",
    "{path}",
    "it cannot be opened ({cause})",
    "Mount its file system; if a folder above it was renamed, give that its old name again. If its disk was replaced, "
    "or there is no replica here yet, make the directory, and run `farmctl mirror start {mirror}`: "
    "it says what else is "
    "needed",
    raises=FarmError,
)
IDENTITIES_UNREADABLE = FILE_UNREADABLE.variant(
    remedy="Find out what happened to this file's disk. "
    "Remove the file only if the mirrored directories were not replaced, and their usual disks are mounted",
    raises=FarmError,
)
MOUNT_POINT_EMPTY = refusal(
    "mount-point-empty",
    "{path}",
    "it was a mount point when the mirror was created, and nothing is mounted there now",
    "Mount its file system, then start again",
)
NESTED_SUBVOLUME = refusal(
    "nested-subvolume",
    "{path}",
    "it is a subvolume of Btrfs inside a mirrored directory, where programs could not use it",
    "Move it out of the directory, or copy its files into an ordinary folder",
)
DIRECTORY_REPLACED = refusal(
    "directory-replaced",
    "{path}",
    "it was replaced, or another disk was mounted, after `mirror create`",
    "Run `farmctl mirror remove {mirror}` here; that keeps the files. See that the right directory is at this "
    "path: a resync may empty it. Then create the mirror again with `--id {mirror_id}`",
)
REPLICA_DIRECTORY_REPLACED = DIRECTORY_REPLACED.variant(
    text="it is not the directory that this node's replica was in ({now}; that one: {before})",
    remedy="Mount the original, or move it back; files from a backup do not count. If it is lost, run `farmctl mirror "
    "remove {mirror} --force --json` here. If the mirror belongs to a module, it then starts over by itself. If "
    "not, create it again with its old --id (data.mirror in that answer), and start it",
)
IMAGE_HAS_ITS_NAME = refusal(
    "image-name-taken", "the image", "a file in it is called {file}, too", "Copy its files out by hand"
)
REMOVAL_INTERRUPTED = refusal(
    "removal-interrupted",
    "mirror {mirror}",
    "its removal was interrupted",
    "Run `farmctl mirror remove {mirror}` here: no file is lost",
)
FILES_BESIDE_IMAGE = refusal(
    "files-beside-image",
    "{file}",
    "{other} is beside the image, and farmd cannot tell which of the two has the right data",
    "If the mirror still exists on this node, remove it or its module: the image and the files both stay. Then "
    "move either {file} or all files beside it out of the directory. To mirror the directory again, create the "
    "mirror or add the module again",
)
NO_ROOM_TO_COPY = refusal(
    "no-room-to-copy",
    "the image",
    "its files need {needed}, but their destination has only {free} free",
    "Make room on the disk for a second copy; a new image may also have to be larger",
)
MOUNT_IN_FOLDER = refusal(
    "mount-in-folder",
    "{folder}",
    "it is not deleted, because something is mounted at {mounts:,}",
    "Unmount it, then try again",
)
GUARD_MOUNT_GONE = refusal(
    "guard-mount-lost",
    "{path}",
    "it no longer leads to this node's replica, so what programs write there is not replicated",
    "Mount its file system again; if a folder above it was renamed, give that its old name again",
)
GUARD_MOUNT_HIDDEN = GUARD_MOUNT_GONE.variant(
    text="something else was mounted over {over}, so what programs write there is not replicated",
    remedy="Stop those programs, save what they wrote, and run `umount {over}`. The replica below is unchanged",
)
GUARD_MOUNT_MOVED = GUARD_MOUNT_GONE.variant(
    text="a folder above it was renamed, and it is at {now} now",
    remedy="Give that folder its old name again (`mv -T`); first move away whatever has that name now",
)
REMOVAL_LEAVES_MIXTURE = refusal(
    "removal-leaves-mixture",
    "mirror {mirror}",
    "this replica is half-synced, so its files may be a mixture of old and new ones",
    "Run `farmctl mirror start {mirror}`, and let a resync from the other node end. "
    "{has_snapshot:?If that node is lost, `farmctl node promote {mirror} --accept stale` then restores this "
    "replica's last "
    "consistent state. }If you do not need these files, use --force",
)
IMAGE_NOT_FILLED = refusal(
    "image-failed",
    "the image",
    "the files cannot be moved into it ({cause})",
    "See `df` and `dmesg`; no file is lost",
    raises=KernelError,
)
IMAGE_TOOL_FAILED = IMAGE_NOT_FILLED.variant(text="{program} failed ({cause})", remedy="Fix that; no file is lost")
MKFS_MISSING = PROGRAM_MISSING.variant(text="it is not installed", raises=FarmError)
IMAGE_CANNOT_GROW = refusal(
    "image-cannot-grow",
    "{path}",
    "it cannot grow ({cause})",
    "See the kernel's log (`dmesg`), and `df` on both nodes",
    runbook="disk#a-full-disk",
    raises=KernelError,
)
IMAGE_MAY_NOT_GROW = IMAGE_CANNOT_GROW.variant(
    remedy="The kernel wants CAP_SYS_RESOURCE for that, and an ext4 without errors: see `dmesg`"
)
IMAGE_MISSING = refusal(
    "image-unusable",
    "{path}",
    "the image is not there",
    "Put it back, or create the mirror again with --image",
    raises=KernelError,
)
IMAGE_UNREADABLE = IMAGE_MISSING.variant(
    text="the image cannot be opened ({cause})", remedy="See the kernel's log (`dmesg`)"
)
IMAGE_UNTRUSTED = IMAGE_MISSING.variant(
    text="it is not a regular file that only root can write",
    remedy="Do not mount it unless you know who made it. If it is this mirror's image, give it to root with mode 600; "
    "otherwise move it away",
)

# ---- mounts ----

DIRECTORY_NOT_MOUNTED = refusal(
    "mount-failed",
    "{path}",
    "it cannot be mounted ({cause})",
    "Make sure that the directory exists. `findmnt` shows what is mounted there",
    raises=KernelError,
)
FUSE_NOT_MOUNTED = DIRECTORY_NOT_MOUNTED.variant(
    text="{cause}", remedy="Mirrors need root, /dev/fuse, and a file system with handles: ext4, XFS, Btrfs or tmpfs."
)
DIRECTORIES_NOT_JOINED = DIRECTORY_NOT_MOUNTED.variant(
    about="the mirror's directories",
    text="{cause}",
    remedy="Several directories need root and Linux 5.12 or newer; containers must allow mount namespaces",
)
IMAGE_NOT_MOUNTED = DIRECTORY_NOT_MOUNTED.variant(
    text="the file system in it cannot be mounted ({cause})",
    remedy="See the kernel's log. `e2fsck -fn` on {file} shows more and changes nothing; "
    "that file is in this node's replica, whose path `farmctl status --verbose` names",
)
NO_LOOP_DEVICES = DIRECTORY_NOT_MOUNTED.variant(
    about="the image's loop device", text="it cannot be set up ({cause})", remedy="Run `modprobe loop`"
)
LOOP_DEVICES_TAKEN = NO_LOOP_DEVICES.variant(remedy="See `losetup -a`")
IMAGE_STAYS_MOUNTED = refusal(
    "unmount-failed", "{path}", "it cannot be unmounted ({cause})", "Stop the programs that use it", raises=KernelError
)
MIRROR_STAYS_MOUNTED = IMAGE_STAYS_MOUNTED.variant(
    about="mirror {mirror}", text="{places} cannot be unmounted", remedy="Unmount it, then try again"
)
