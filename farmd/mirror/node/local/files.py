# SPDX-License-Identifier: Apache-2.0
"""Opens what an agent works with: its lock, then its record, then the backing directories below their guard mounts."""

from __future__ import annotations

import time
from pathlib import Path

from farmd.base.clock import boot_id, boot_ns
from farmd.cluster.node_tls.keys import Keys
from farmd.config.mirror.reader import MirrorConfig, save_started_config
from farmd.mirror.datapath import directories, directory_identity, guard_mounts
from farmd.mirror.datapath.flag_file import FlagFile
from farmd.mirror.datapath.image import Image
from farmd.mirror.datapath.packing import refuse_half_removed
from farmd.mirror.datapath.replica_state import MUST_COMPARE_ALL, UNTRUSTED, VERIFY_FINDING
from farmd.mirror.node.local import disk
from farmd.mirror.node.local.first_activity_log import drop_old_activity_log
from farmd.mirror.protocol.state import MirrorSettings
from farmd.model.cluster.nodes import NodeId
from farmd.model.mirror.generation import BLANK

_S = 1_000_000_000


class AgentFiles:
    """The lock, keys, record and directories that an agent keeps open from its start to its end."""

    def __init__(self, config: MirrorConfig, folder: Path) -> None:
        """Take the agent's lock, open the mirror's record and flags, and guard and open its backing directories.

        Mounts of an earlier run are removed first. If programs may have written to the replica unseen, the next resync
        is made to compare everything. Raises FarmError or OSError if the agent cannot start. What it has mounted in
        `folder` is then unmounted.
        """
        self.keys = Keys(Path(config.keys)) if config.keys else None
        self.lock = directories.lock(folder / "lock")
        """Keeps other runs of this agent out, until this process and all its children have closed the descriptor."""
        refuse_half_removed(folder)
        drop_old_activity_log(folder)
        first = config.directories[0]
        self.image = Image(Path(first.path), folder, first.name) if first.image_bytes else None
        if self.image is not None:
            self.image.drop()
        directories.clear(config, folder)
        for directory in config.directories:
            guard_mounts.refuse_if_guard_mount_moved(folder, directory)
        self.record = disk.RecordFile(folder / "record")
        holds_replica = self.record.record is not None and self.record.record.generation != BLANK
        self.receiver_folder = disk.open_receiver_folder(folder)
        """A descriptor of the folder in which the receiving process may write besides the replica."""
        for name in (UNTRUSTED, MUST_COMPARE_ALL, guard_mounts.BYPASSED, VERIFY_FINDING):
            FlagFile(folder / name).reserve()  # A node that could not remember a fault of its replica must not start.
        if holds_replica and (
            FlagFile(folder / guard_mounts.BYPASSED).is_set or not all(map(guard_mounts.is_guarded, config.paths))
        ):
            # Compare everything, because this may have happened: 1. The server boots, and guards the directory. 2. The
            # directory's disk is mounted late (`nofail` in fstab), over the guard mount, and a database starts there.
            # 3. The agent guards the directory again. No log names what the database has written.
            FlagFile(folder / MUST_COMPARE_ALL).set()
            guard_mounts.flag_removed_guard_mounts(config, folder)
        if not holds_replica:
            directories.refuse_subvolumes(config)
        with guard_mounts.close_replicas_on_failure(folder):
            self.root = directories.open_root(config, folder)
            """A descriptor of the backing directory, or of the common root of several backing directories."""
            with directories.open_directories(config, self.root) as descriptors:
                if not holds_replica:
                    directory_identity.refuse_if_replaced_since_create(config, descriptors)
                directory_identity.check(folder, descriptors, holds_replica=holds_replica)
        save_started_config(folder, config)
        directories.set_watched(folder, is_watched=True)


def core_settings(config: MirrorConfig, *, has_module: bool = False) -> MirrorSettings:
    """Return the state machine's settings, derived from `config`. `has_module` says that a module
    manages the mirror.
    """
    return MirrorSettings(
        bytes.fromhex(config.mirror),
        NodeId(config.node),
        NodeId(config.other),
        step_down_ns=int(config.hold_s * _S),
        answer_ns=int(2 * config.peer_timeout_s * _S),
        wall_offset_ns=time.time_ns() - boot_ns(),
        by_operator=config.arbiter == "operator",
        name=config.name,
        has_module=has_module,
        boot=boot_id(),
    )
