# SPDX-License-Identifier: Apache-2.0
"""`farmctl cluster certbot`: gets a certificate for all nodes, and has one of them renew it."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from farmd.base.errors import writing
from farmd.base.findings.catalogue.sync import SYNC_BUSY
from farmd.base.findings.catalogue.tools import (
    ACCOUNT_NOT_MADE,
    CERTBOT_FAILED,
    CERTBOT_MISSING,
    CERTBOT_NOT_SHARED,
    CERTBOT_NOT_SHARED_YET,
    CERTBOT_TIMER_MISSING,
    CERTIFICATE_NOT_RENEWED,
)
from farmd.base.findings.catalogue.usage import AUTHENTICATOR_IS_LOCAL, CERTBOT_TOKEN_MISSING
from farmd.base.net.codec import to_json
from farmd.base.places import DEFAULT_CONFIG
from farmd.config.module.acme_accounts import LETS_ENCRYPT, find_accounts
from farmd.config.module.sharing import CERTBOT_CHALLENGES, CERTBOT_PACKAGE, certbot_module
from farmd.control.operations.deploying.sync import sync
from farmd.control.operations.packages import Lacking, install_packages, lacking_packages, package_risks, package_steps
from farmd.control.operations.progress import is_restarting, retry, run, wait
from farmd.interfaces.cli.consent import plan_text
from farmd.interfaces.cli.output import print_note
from farmd.interfaces.cli.session import Session, verb
from farmd.interfaces.cli.sync import LossOption
from farmd.model.plans import ChangePlan, PlanStep, Risk
from farmd.model.sync import CONSOLE_LINK

_PROXIES_S = 3.0
"""Each farmd looks for new tokens once a second, and hands them to its HAProxy."""
_HOOK = "farmctl cluster certbot --hook"
"""certbot stores this with each certificate. Another spelling needs a migration: see `shared_paths.certbot_hooks`."""
_OWN_AUTHENTICATOR = re.compile(r"-a$|--authenticator|--dns-|--manual-auth-hook")
_NAMES_DOMAINS = re.compile(r"-[dc]|--(domain|cert-name|csr|config(=|$))")
_DEPLOYMENT_S = 1800.0
"""A deployment keeps all shared paths locked, so a publication waits this long for one."""
_AGAIN_S = 1.0
_LOCAL_AUTHENTICATORS = ("--webroot", "--standalone", "--nginx", "--apache")
_TOKEN = re.compile(r"[A-Za-z0-9_-]+")
_AGENT_S, _TOKEN_S = 60.0, 86400
_DEBIAN_TIMER, _RHEL_TIMER = "certbot.timer", "certbot-renew.timer"
_TIMERS = ("snap.certbot.renew.timer", _DEBIAN_TIMER, _RHEL_TIMER)
"""certbot's systemd timers. The snap's comes first: a package that it replaced may leave a timer."""
_UNITS = ("/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system")


@verb(context_settings={"ignore_unknown_options": True, "help_option_names": ["--help"]})
def certbot(
    session: Session,
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="OPTIONS...", help="For `certbot certonly`, such as -d NAME")
    ] = None,
    console: Annotated[bool, typer.Option("--console", help="The console shows this certificate, too")] = False,
    accept: LossOption = None,
    yes: Annotated[bool, typer.Option("--yes", help="Install certbot, and add its module, without asking")] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only show the plan. certbot's own --dry-run goes after --")
    ] = False,
    hook: Annotated[str, typer.Option("--hook", hidden=True)] = "",
) -> None:
    """Get a certificate with certbot, for all nodes.

    The first time, this installs certbot on all nodes, and adds the module certbot: it shares /etc/letsencrypt, and
    runs certbot's timer on one node. Each HTTP-01 token is on all nodes before it is validated, so the web server must
    serve /etc/letsencrypt/challenges at /.well-known/acme-challenge. With a DNS plugin's options, no token is needed.

    With --agree-tos -m MAIL and no name, this only makes the cluster's ACME account. farmd then gets the certificates
    for all host names of sites and applications by itself.
    """
    if hook:
        _run_hook(session, hook)
        return
    if local_authenticators := [word for word in arguments or () if word in _LOCAL_AUTHENTICATORS]:
        raise AUTHENTICATOR_IS_LOCAL.error(option=local_authenticators[0])
    arguments = arguments or []
    only_registers = "--agree-tos" in arguments and not any(map(_NAMES_DOMAINS.match, arguments))
    module = None if _certbot_directory(session) else _missing_module(is_for_proxy=only_registers)
    # farmd's own orders run this command, too, and must not wait for consent because another node lacks certbot.
    packages = [CERTBOT_PACKAGE] if module or not shutil.which("certbot") else []
    plan = _plan(module, lacking_packages(session, packages), only_registers=only_registers)
    if dry_run:
        session.emit("ChangePlan", to_json(plan), plan_text(plan))
        return
    session.agree(lambda: plan)
    session.follow(install_packages(session, packages))
    if shutil.which("certbot") is None:
        raise CERTBOT_MISSING.error()
    if module is not None:
        _add_module(session, module, yes=yes)
    if not session.follow(wait(lambda: _certbot_directory(session) is not None, _AGENT_S, what="the sync agent")):
        raise CERTBOT_NOT_SHARED_YET.error()
    folder = _certbot_directory(session)
    assert folder is not None
    _publish(session, folder, "before certbot", accept)
    if only_registers:
        _register(session, folder, arguments)
        return
    environment = os.environ | {"FARMCTL_SOCKET": str(session.socket)} | ({"FARMD_CONSOLE": "1"} if console else {})
    status = subprocess.run(_certbot_command(folder, arguments), env=environment, check=False).returncode
    # certbot goes on if a hook fails. And it calls none if it keeps a certificate, or fails early.
    _publish(session, folder, "after certbot")
    if status:
        raise CERTBOT_FAILED.error(status=status, folder=folder / CERTBOT_CHALLENGES)
    if console and not (folder / CONSOLE_LINK).is_symlink():
        raise CERTIFICATE_NOT_RENEWED.error()


def _publish(
    session: Session, folder: Path, note: str, accept: Sequence[str] | None = None, *, is_silent: bool = False
) -> None:
    """Publish certbot's directory `folder` to all nodes with `note`. Waits for a deployment, and for farmd's restart.

    `accept` are the losses that the publication may cause.
    """

    def publish() -> None:
        """Try the publication once."""
        steps = sync(session, "publish", [str(folder)], accept=accept, note=note)
        if is_silent:
            run(steps)
        else:
            session.follow(steps)

    retry(partial(retry, publish, _AGENT_S, is_restarting, _AGAIN_S), _DEPLOYMENT_S, SYNC_BUSY.matches, _AGAIN_S)


def _register(session: Session, folder: Path, arguments: Sequence[str]) -> None:
    """Run `certbot register` with `arguments` in the directory `folder`, and publish the account to all nodes.

    Does nothing if `folder` has an account at that server.
    """
    option = re.search(r"--server[= ](\S+)", " ".join(arguments))
    server = option[1] if option else LETS_ENCRYPT
    if all(account.server != server for account in find_accounts(folder)):
        argv = ["certbot", "register", "--config-dir", str(folder), "--no-eff-email", *arguments]
        if status := subprocess.run(argv, check=False).returncode:
            raise ACCOUNT_NOT_MADE.error(status=status)
        _publish(session, folder, "ACME account")
    print_note("The cluster has an ACME account. farmd gets and renews the certificates for its sites by itself.")


def _certbot_command(folder: Path, arguments: Sequence[str]) -> list[str]:
    """Return the `certbot certonly` command line, with farmctl's hooks and `folder` as certbot's directory.

    The user's `arguments` come last; if they choose an authenticator, the hooks for HTTP-01 tokens are left out.
    certbot stores the hooks with the certificate, so a plain `certbot renew` uses them, too.
    """
    words = ["certbot", "certonly", "--config-dir", str(folder), "--deploy-hook", f"{_HOOK} deploy"]
    if not any(map(_OWN_AUTHENTICATOR.match, arguments)):
        words += ["--manual", "--preferred-challenges", "http"]
        words += ["--manual-auth-hook", f"{_HOOK} auth", "--manual-cleanup-hook", f"{_HOOK} cleanup"]
    return [*words, *arguments]


def _certbot_directory(session: Session, restart_s: float = 0.0) -> Path | None:
    """Return this node's directory of certbot's shared path, or None if farmd reports no such path.

    Waits up to `restart_s` for a farmd that does not answer.
    """
    paths = retry(lambda: session.client().sync(), restart_s, is_restarting, _AGAIN_S).data["paths"]
    return next((Path(path["directory"]) for path in paths if path["is_certbots"]), None)


class _CertbotModule(NamedTuple):
    name: str
    text: str


def _plan(module: _CertbotModule | None, lacking: Lacking, *, only_registers: bool) -> ChangePlan:
    thing = "an ACME account" if only_registers else "a certificate"
    steps = (PlanStep("certbot", f"certbot gets {thing}"), PlanStep("publish", "All nodes get certbot's files"))
    installs, risks = tuple(package_steps(lacking)), tuple(package_risks(lacking))
    if module is None:
        return ChangePlan(f"Get {thing} for all nodes", (*installs, *steps), risks)
    add = PlanStep("add-module", f"Add this module as {module.name}")
    shared = Risk("certbot-shared", "This node's files of certbot take the place of the other nodes' files")
    return ChangePlan(f"Get {thing} for all nodes", (*installs, add, *steps), (*risks, shared), module.text)


def _missing_module(*, is_for_proxy: bool) -> _CertbotModule | None:
    """Return the module that shares certbot's directory and runs its timer; None if a shared path is certbot's.

    If it `is_for_proxy`, no reload command is missed.
    """
    from farmd.config.farm import reader
    from farmd.config.toml_text import tables

    config = reader.load(DEFAULT_CONFIG)
    if any(shared_path.certbot for shared_path in config.shared):
        return None
    taken = {module.name for module in config.modules}  # A module of the same name would be replaced.
    names = chain(["certbot"], (f"certbot{number}" for number in count(2)))
    name = next(candidate for candidate in names if candidate not in taken)
    text = certbot_module(_timer(), config.shared)
    if "reload_command" not in tables(text)["shared"][0] and not (config.proxied or is_for_proxy):
        print_note(f"farmctl: no shared path has a reload_command. Add one with `farmctl module edit {name}`")
    return _CertbotModule(name, text)


def _timer() -> str:
    """Return the timer of this node's certbot, or the one that its package will bring. Raises FarmError."""
    if installed := [name for name in _TIMERS for folder in _UNITS if Path(folder, name).exists()]:
        return installed[0]
    if shutil.which("certbot"):
        raise CERTBOT_TIMER_MISSING.error(timer=" or ".join(_TIMERS))
    return _DEBIAN_TIMER if Path("/etc/debian_version").exists() else _RHEL_TIMER


def _add_module(session: Session, module: _CertbotModule, *, yes: bool) -> None:
    from farmd.control.operations.module_changes.module_add import NewModule, add_module
    from farmd.interfaces.cli.module.install import terminal_operator

    with tempfile.TemporaryDirectory(prefix="farmctl-") as folder:
        Path(folder, "module.toml").write_text(module.text)
        new = NewModule(Path(folder), module.name)
        session.follow(add_module(session, DEFAULT_CONFIG, new, terminal_operator(session, yes)))


def _run_hook(session: Session, hook: str) -> None:
    """Run certbot's `auth`, `cleanup` or `deploy` hook, and publish the changed files to all nodes.

    `auth` writes the HTTP-01 token and `cleanup` deletes it; both publish only after certbot's last challenge. Prints
    nothing, since certbot reports all output of a hook.
    """
    if (folder := _certbot_directory(session, _AGENT_S)) is None:
        raise CERTBOT_NOT_SHARED.error()
    with writing(folder, "Make room there"):
        if hook == "deploy":
            _link_console(folder)
        else:
            _set_token(folder / CERTBOT_CHALLENGES, is_there=hook == "auth")
    if hook == "deploy" or os.environ.get("CERTBOT_REMAINING_CHALLENGES", "0") == "0":
        # A node that died in an earlier renewal has changes left. They must not keep the certificate from renewal.
        _publish(session, folder, f"certbot: {hook}", ["overwrite"], is_silent=True)
        if hook == "auth" and session.client().status().data.get("proxies"):
            time.sleep(_PROXIES_S)


def _set_token(folder: Path, *, is_there: bool) -> None:
    """Write the HTTP-01 token from certbot's environment into `folder`, or delete it if `is_there` is false.

    Writing also deletes tokens that are older than a day.
    """
    if not _TOKEN.fullmatch(token := os.environ.get("CERTBOT_TOKEN", "")):
        raise CERTBOT_TOKEN_MISSING.error()
    if not is_there:
        (folder / token).unlink(missing_ok=True)
        return
    folder.mkdir(exist_ok=True)
    folder.chmod(0o755)
    for stale_token in (file for file in folder.iterdir() if time.time() - file.lstat().st_mtime > _TOKEN_S):
        stale_token.unlink()  # Left by a node that died during a renewal.
    (folder / token).write_text(os.environ.get("CERTBOT_VALIDATION", ""))
    (folder / token).chmod(0o644)


def _link_console(folder: Path) -> None:
    """Point the console's symlink in `folder` at the certificate just issued, if `--console` was given."""
    if os.environ.get("FARMD_CONSOLE") and (lineage := os.environ.get("RENEWED_LINEAGE")):
        (folder / CONSOLE_LINK).unlink(missing_ok=True)
        (folder / CONSOLE_LINK).symlink_to(os.path.relpath(lineage, folder))
