# SPDX-License-Identifier: Apache-2.0
"""Turns a node's answers into text for `farmctl mirror`: a summary, a progress bar, a list of differences."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

from farmd.base.findings.catalogue.mirrors import LINK_LEAVES_MIRROR
from farmd.base.phrases import counted, duration, in_bytes, listed, state_word
from farmd.config.mirror.reader import MirrorConfig

_WIDTH = 24
_ANY = ("", "*", "0.0.0.0", "::")


def mirror_summary(data: dict[str, Any]) -> str:
    """Format a mirror's status for `farmctl status NAME`: first the role and its reason, then the details."""
    if not data["node"]:  # The mirror's settings cannot be read.
        return f"{data['name']}  {state_word(data['role'])}  {data['why']}"
    lines = [f"{data['name']}  node {data['node']}  {state_word(data['role'])}  {data['why']}"]
    lines += _directory_lines(data) + _replica_lines(data)
    if data["exclude"]:
        lines.append(f"  excluded    {', '.join(data['exclude'])}")
    if "cover_trouble" in data:
        lines.append(f"  trouble     {data['cover_trouble']}")
    if "generation" not in data:  # The mirror's agent does not run, or does not answer.
        return "\n".join(lines)
    peer = data["peer"]
    arbiter = "a majority of the cluster's voters" if data["arbiter"].startswith("voters:") else data["arbiter"]
    # Only the primary measures the lag.
    lag = f", {in_bytes(data['lag']['bytes'])} behind" if data["in_sync"] and data["role"] == "primary" else ""
    lines += [
        f"  generation  {data['generation']}",
        f"  peer        {peer['address']} {'connected' if peer['connected'] else 'not connected'}"
        + ("" if data["encrypted"] else ", not encrypted"),
        f"  ack         {data['ack']}{lag}; arbiter {arbiter}",
    ]
    return "\n".join(lines + _resync_lines(data))


def warnings_of(data: dict[str, Any]) -> list[str]:
    """Return the warnings for the mirror status `data`: about mount namespaces, and links that leave the mirror."""
    from farmd.mirror.datapath.directories import namespace_warnings

    return [*namespace_warnings(data.get("mounted", {})), *link_warnings(data)]


def link_warnings(data: dict[str, Any]) -> list[str]:
    """Return a warning if symlinks lead out of the mirror, to data that the other node lacks; else an empty list."""
    if not data.get("outside"):
        return []
    return [str(LINK_LEAVES_MIRROR(mirror=data["name"], folders=data["outside"]))]


def _replica_lines(data: dict[str, Any]) -> list[str]:
    """Return the status lines that name where this node's replica can be read, and which files were set aside.

    The primary gets no line for its replica, which is the mirrored directory itself.
    """
    places = data.get("copies", {}).values()
    replica = [f"  replica at  {', '.join(places)} (read-only)"] if places and data["role"] != "primary" else []
    return [*replica, *(f"  set aside   {place}" for place in data.get("set_aside", ()))]


def _directory_lines(data: dict[str, Any]) -> list[str]:
    several = data.get("directories", ())[1:]
    if not several:
        return [f"  directory   {data['directory']}{_image_suffix(data)}"]
    directories = data["directories"]
    width = max(len(directory["path"]) for directory in directories)
    shown = [f"{directory['path']:<{width}}  as {directory['name']}" for directory in directories]
    return [f"  directories {shown[0]}", *(f"{'':14}{line}" for line in shown[1:])]


def _image_suffix(data: dict[str, Any]) -> str:
    """Return the remark on a mirror's image size for its status line, or "" if the mirror has no image."""
    return f" (an image of {in_bytes(data['image_bytes'])})" if data["image_bytes"] else ""


def next_steps(config: MirrorConfig, *, is_first: bool) -> str:
    """Return the instructions to print after `farmctl mirror create` has made the mirror `config`.

    On the first of its two nodes (`is_first`), they include the `create` command for the other node.
    """
    start = f"farmctl mirror start {config.name}"
    promote = f"farmctl node promote {config.name} --accept first"
    where = f"on the node whose files you want to keep (they replace the other node's files):\n  {promote}"
    if not is_first:
        explanation = (
            "After `start` this node becomes the standby as soon as the other node is primary. What is in "
            f"{listed([str(path) for path in config.paths])} now is then set aside, and replaced."
        )
        return f"\n{explanation}\nNext, on both nodes:\n  {start}\nIf the mirror is new, {where}"
    keys = ""
    if config.keys:
        place = _peer_keys_path(config, config.keys)
        keys = f" (first copy the folder node-{config.other}, which `farmctl mirror keygen` made, to {place} there)"
    create = _create_command_for_peer(config)
    return f"Next, on node {config.other}{keys}:\n  {create}\nOn both nodes:\n  {start}\nThen, {where}"


def _peer_keys_path(config: MirrorConfig, keys: str) -> str:
    """Return the path of the other node's key folder.

    It equals this node's path `keys`, unless the folder still has the name `node-N` that `keygen` gave it.
    """
    path = Path(keys)
    return str(path.with_name(f"node-{config.other}")) if path.name == f"node-{config.node}" else keys


def _create_command_for_peer(config: MirrorConfig) -> str:
    """Return the `farmctl mirror create` command to run on the other node, quoted for a shell."""
    words = ["farmctl", "mirror", "create", config.name, "--number", str(config.other)]
    for directory in config.directories:
        words += ["--directory", f"{directory.name}={directory.path}" if config.several else directory.path]
    host, _, port = config.listen.rpartition(":")
    words += ["--listen", config.peer, "--peer", f"HOST:{port}" if host.strip("[]") in _ANY else config.listen]
    words += ["--keys", _peer_keys_path(config, config.keys)] if config.keys else ["--no-tls"]
    for option, value, usual in (("--arbiter", config.arbiter, "operator"), ("--ack", config.ack, "strict")):
        words += [option, value] if value != usual else []
    for pattern in config.identity["exclude"]:
        words += ["--exclude", pattern]
    words += ["--image", str(config.image_bytes)] if config.image_bytes else []
    return shlex.join([*words, "--id", config.mirror])


def _resync_lines(data: dict[str, Any]) -> list[str]:
    """Return a mirror's status lines about unsent changes, the running or last resync, and failures."""
    lines = []
    if data["dirty"]:
        marked = in_bytes(data["dirty"]["bytes"])
        files = counted(data["dirty"]["files"], "file or folder", "files or folders")
        if data["dirty"]["more"] and not (data["dirty"]["bytes"] or data["dirty"]["files"]):
            lines.append("  to send     not known yet; the resync will compare everything")
        elif data["dirty"]["more"]:
            lines.append(f"  to send     at least {marked} in {files}; the resync will compare everything")
        else:
            lines.append(f"  to send     {files} may differ since the peer was lost")
    if data["role"] == "target":
        lines.append(f"  resync      under way; `farmctl status {data['name']}` on the primary shows how far")
    elif data["resync"]:
        lines.append(f"  resync      {progress_line(data)}")
        if data["pace"]:
            rate = f"{in_bytes(data['pace']['rate_bytes_s'])}/s at most" if data["pace"]["rate_bytes_s"] else "no limit"
            lines.append(f"  pace        {rate}: {data['pace']['why']}")
    elif data["last_resync"] and data["role"] == "primary":  # A node knows only the resyncs that it has sent.
        last = data["last_resync"]
        names = counted(last["names"], "file or folder", "files or folders")
        moved = f"{in_bytes(last['bytes_moved'])} in {names}, {duration(last['seconds'])}"
        lines.append(f"  last resync {moved}")
    if data["trouble"]:
        lines.append(f"  trouble     {data['trouble']}")
    if data["split"]:
        lines += ["  this node's history:", *_history_lines(data["history"])]
        lines += ["  the peer's history:", *_history_lines(data["peer_history"])]
    return lines


def progress_line(data: dict[str, Any]) -> str:
    """Return one line about the running resync or comparison in the mirror status `data`: share, bytes sent, time to
    go.

    If none runs, returns the reason for the mirror's state.
    """
    work = data["resync"]
    if work is None:
        return data["why"] or ""
    share = work.get("share", 0.0)
    if "phase" not in work:  # A resync from the activity log does not know how much it will send.
        sent = f", {in_bytes(work['bytes_sent'])} sent" if "bytes_sent" in work else ""
        return f"{work['what']}: under way for {duration(work['seconds'])}{sent}"
    if not share:
        return f"{work['what']}: {work['phase']}, {counted(work.get('names', 0), 'name')}"
    filled = "#" * round(_WIDTH * share)
    to_go = f"{duration(work['eta_s'])} to go" if work["eta_s"] is not None else "time unknown"
    return f"{work['what']} [{filled:<{_WIDTH}}] {share:4.0%} {in_bytes(work['bytes_sent'])} sent, {to_go}"


def comparison_text(what: str, result: dict[str, Any]) -> str:
    """Format the `result` of the comparison `what` (`verify` or `diff`): the differing files, then a total."""
    counters = result["counters"]
    lines = [f"{difference['kind']}: {difference['path'] or '.'}" for difference in result["findings"]]
    compared = f"{counted(counters['files_seen'], 'name')} compared"
    if what == "verify":
        verdict = "both replicas are equal" if result["equal"] else counted(result["differences"], "differs", "differ")
        lines.append(f"{compared}: {verdict}" + ("; now made equal" if _is_repaired(result) else ""))
    else:
        differ = counted(counters["files_differing"], "name differs", "names differ")
        moved = f"{differ}, {in_bytes(counters['bytes_differing'])} would be sent"
        lines.append(f"{compared}: {moved}; about {duration(result['estimate_s'])}")
    return "\n".join(lines)


def step_after_verify(name: str, result: dict[str, Any], *, repaired: bool) -> str:
    """Return the advice for files of the mirror `name` that still differ after a verify, or could not be compared.

    `result` is that of `farmctl mirror verify`, and `repaired` says whether it ran with `--repair`.
    """
    if result.get("disk_errors"):
        return (
            f"Do not resync here: the other node may have the only good replica. Run `farmctl switchover {name}` here"
            f", see `dmesg` here, and then run `farmctl mirror resync {name}` there"
        )
    if result["counters"]["errors"]:
        return (
            "Neither --repair nor a resync helps with what is unreadable: shorten paths longer than 32 KiB, "
            "remove files whose extended attributes exceed 256 KiB, or whose attribute names exceed 64 KiB in all, "
            "and unmount what is mounted in the directory on either node. Then run it again"
        )
    if result["differences"] and not repaired:
        return (
            "farmd cannot know which replica is right: save both versions outside the mirror, and look at both. "
            f"If this node's is right, run `farmctl mirror verify {name} --repair`: it overwrites the standby's. "
            f"If the standby's is right, run `switchover`, and then `farmctl mirror resync {name}` on the new primary"
        )
    return "A program kept changing or holding the files marked `changing`. Run it again when they are not in use"


def _is_repaired(result: dict[str, Any]) -> bool:
    return bool(result["repaired"] and result["differences"])


def _history_lines(history: list[dict[str, Any]]) -> list[str]:
    return [
        f"    {entry['generation']}  {entry['cause']} on node {entry['node']} at {entry['at']}"
        for entry in history[-6:]
    ]
