# SPDX-License-Identifier: Apache-2.0
# What happens on a server when farmd comes or goes. The .deb, the .rpm and `farmctl node install` put these functions
# before their scripts, and set `kind` to deb, rpm or wheel.

home=/usr/lib/farmd
python=/usr/lib/farmd/bin/python3
# farmd starts the other units, and they outlive it: an upgrade restarts these alone.
started="farmd.service farm-web.service farm-drain.service"
enabled="$started farm-cover.service"

has_systemd() {
    [ -d /run/systemd/system ]
}

# start, stop or restart. Debian lets the administrator forbid that (policy-rc.d).
units() {
    has_systemd || return 0
    if [ "$kind" = deb ]; then deb-systemd-invoke "$@" >/dev/null || true; else systemctl "$@" || true; fi
}

reload_units() {
    if has_systemd; then systemctl --system daemon-reload >/dev/null || true; fi
}

# farmd works only beside the processes of the last release. What an older one has stored opens once those have ended.
refuse_old_release() {
    installed=$("$python" -I -B -c 'import farmd; print(farmd.__version__)' 2>/dev/null) || return 0
    case $installed in
    0.[0-6].*) way="0.7.0, then to 0.9.0," ;;
    0.[78].*) way=0.9.0 ;;
    *) return 0 ;;
    esac
    if systemctl is-active --quiet farm-engine.service 'farm-mirror@*.service' 2>/dev/null; then
        echo "farmd: $installed runs here, which is too old for this version. Upgrade all nodes to $way first" >&2
        exit 1
    fi
}

# A package takes the place of what `farmctl node install` has copied.
drop_wheel() {
    if grep -qsx wheel "$home/installed-from"; then rm -rf "$home/lib"; fi
}

drop_bytecode() {
    [ -d "$home/lib" ] || return 0
    # A farmctl or a standby's drill may write bytecode meanwhile. What stays is harmless: Python compares it with its source.
    find "$home/lib" -name __pycache__ -prune -exec rm -rf {} + || true
}

# The units may not write bytecode, and would compile at each start.
compile_bytecode() {
    drop_bytecode
    "$python" -I -m farmd.control.install.bytecode "$home/lib"
}

configure() {
    compile_bytecode
    systemd-sysusers farmd.conf
    systemd-tmpfiles --create farmd.conf >/dev/null || true
    has_systemd || return 0
    # It reads how long a shutdown may wait.
    systemctl kill --signal=HUP systemd-logind.service 2>/dev/null || true
    # A removal has deleted /run/farmd, and has exposed the mirrors' directories. No agent guards those of a stopped mirror.
    if [ ! -e /run/farmd ] && [ -d /var/lib/farmd/mirrors ]; then
        farmctl mirror cover || true
    fi
}

restart() {
    reload_units
    units restart $started
}

# The system's Python has been replaced. A process of the old one can import nothing more once that is removed.
follow_python() {
    compile_bytecode
    units try-restart $started
}

mirrors() {
    "$python" -I -B -m farmd.mirror.datapath.leftbehind "$1" /var/lib/farmd/mirrors || true
}

# A server that loses farmd leaves the farm in the planned way first: no connection is reset.
leave() {
    [ -S /run/farmd/api.sock ] || return 0
    # A server that runs only mirrors has no farm to leave, and that is no error. No reboot brings this one back.
    { farmctl node leave --force 2>&1 >&3 | sed -u '/: this server is not in a cluster/d; s/ .farmctl undrain .* brings it back//' >&2; } 3>&1 || true
}

before_removal() {
    if mirrors object | grep . >&2; then
        exit 1
    fi
    leave
    units stop $started
    # farmd has ended. Until then it started again what was stopped.
    units stop farm-engine.service
    # The leave has stopped the modules, unless farmd did not run.
    "$python" -I -B -m farmd.daemon.modules.stand_down /etc/farmd/farm.toml || true
    units stop 'farm-mirror@*.service' farm-registers.service farm-cover.service farm-bind.service
    if [ -e /etc/farmd/farm.toml ]; then
        farmd --purge || echo "farmd: virtual IPs may still be on this server: look at 'ip address show lo'" >&2
    fi
    if [ -e /var/lib/farmd/web-servers.json ]; then
        "$python" -I -B -m farmd.modules.proxy.web_server /var/lib/farmd/web-servers.json >/dev/null || true
    fi
    # `after_removal` takes the mirrors' guard mounts away, and can no longer read their records.
    mirrors warn
    drop_bytecode
}

# Where mirrors have mounted something of the kinds $1, the latest first.
mounted() {
    awk -v kinds="$1" '$0 ~ kinds { print $5 }' /proc/self/mountinfo | tac
}

uncover() {
    mounted "$1" | while read -r place; do
        umount --lazy "$(printf %b "$place")" || true
    done
}

covers=' - tmpfs farmd-cover'
all_mounts="$covers| - fuse[.]farmd-mirror|^[^ ]+ [^ ]+ [^ ]+ [^ ]+ (/var/lib/farmd|/run/farmd-mirrors)/"

after_removal() {
    reload_units
    rm -rf /run/farmd
    # Databases find their files again. And release 80bd2e1d has mounted those files in /var/lib/farmd, too:
    # whoever deletes that folder would delete them.
    uncover "$all_mounts"
}

remove_if_empty() {
    [ ! -d "$1" ] || rmdir "$1" 2>/dev/null ||
        echo "farmd: $1 stays, because these are not farmd's:" $(find "$1/" -mindepth 1 -maxdepth 3 | head -n 10) >&2
}

purge() {
    # What farmd reads or writes in /etc/farmd. A person may keep other files there, such as a backup's password.
    set -- 'farm.toml*' 'farm.key*' 'ca.pem*' 'ca.key*' 'server.pem*' 'server.key*' 'console.pem*' 'console.key*' \
        'third-vote.key*' 'openid.toml*' modules modules.edited '.new-*'
    after_removal
    for name; do
        find /etc/farmd/ -xdev -depth \( -path "/etc/farmd/$name" -o -path "/etc/farmd/$name/*" \) -delete 2>/dev/null || true
    done
    remove_if_empty /etc/farmd
    if [ -n "$(mounted "$all_mounts")" ]; then
        echo "farmd: /var/lib/farmd stays, because this is mounted:" $(mounted "$all_mounts") >&2
    elif [ -d /var/lib/farmd ]; then
        # sync/kept has the only copy of users' files that a publication has displaced.
        find /var/lib/farmd/ -mindepth 1 -xdev -depth ! -path '/var/lib/farmd/sync/kept/*' -delete 2>/dev/null || true
        remove_if_empty /var/lib/farmd
    fi
}
