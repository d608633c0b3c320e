# shellcheck shell=sh
# What the .deb and the .rpm do when they are installed and removed. Each of their scripts contains a copy of this file.
# rpmbuild would expand a percent sign.

# Docker Engine panics at its start if a plugin mounts a missing directory. An installed plugin may mount this one.
plugin_state=/var/lib/heddle/swarm
# The groups for full and for read-only API access.
groups="heddle heddle-view"
packaged_program=/usr/bin/heddle
config=/etc/heddle/heddle.toml
# What `heddle setup` installs on a host without the package, and its list of those files.
local_program=/usr/local/bin/heddle
setup_record=/usr/local/lib/heddle/installed.json

# The argument is the command that starts a unit: systemctl, or a distribution's wrapper.
after_installation() {
    for group in $groups; do
        getent group "$group" >/dev/null || groupadd --system "$group"
    done
    if [ -e $setup_record ]; then
        replace_local_installation
        return
    fi
    if [ -e $local_program ] && [ "$(readlink -f $local_program)" != $packaged_program ]; then
        echo "heddle: $local_program hides the package's program. Remove it with 'rm $local_program'" >&2
    fi
    has_systemd || return 0
    systemctl --system daemon-reload >/dev/null || true
    if systemctl --quiet is-active heddle.service; then
        upgrade_daemon
    elif systemctl --quiet is-enabled heddle.service; then
        [ ! -e $config ] || heddle check --config $config >/dev/null || advise_on_errors
        "$1" start heddle.service >/dev/null || true
    fi
}

# A hot restart loses no packet. The new program checks the file first, and names each line that it refuses.
upgrade_daemon() {
    if report=$(heddle upgrade); then
        echo "$report" | sed -n 's/^note:/heddle:/p' >&2
    else
        echo "heddle: the old version keeps running until 'heddle upgrade' or 'systemctl restart heddle'" >&2
        [ ! -e $config ] || heddle check --config $config >/dev/null 2>&1 || advise_on_errors
    fi
}

advise_on_errors() {
    echo "heddle: correct $config. Until then, a start closes what is invalid, and 'heddle status' names it" >&2
}

# The files of `heddle setup` would hide the package's. This removes those in its record, and upgrades a running daemon.
replace_local_installation() {
    if $packaged_program setup --install-only; then
        echo "heddle: in a shell that still looks for $local_program, run 'hash -r'"
    else
        echo "heddle: the package is not in use yet. Correct the above, and run '$packaged_program setup --install-only'" >&2
    fi
}

# Deletes heddle's devices and restores the cards, so an upgrade must not call it. The argument is the command that stops a unit.
before_removal() {
    if has_systemd; then
        # First the socket, through which Docker Engine would start heddle again.
        "$1" stop heddle-docker.socket >/dev/null || true
        if systemctl --quiet is-active heddle.service; then
            heddle stop --detach || true
        fi
        "$1" stop heddle.service heddle-isolation.service heddle-docker-fallback.socket >/dev/null || true
    fi
    # Without a daemon, this removes what a stop, a crash or a failed start has left.
    heddle stop --detach || echo "heddle: devices and firewall rules may remain until the next boot" >&2
}

after_removal() {
    if has_systemd; then
        systemctl --system daemon-reload >/dev/null || true
    fi
    rm -rf /etc/containers/containers.conf.d/50-heddle.conf /etc/heddle/netavark
}

# Deletes what a removal keeps, except for heddle.toml, which is the package manager's.
purge() {
    remove_state
    rm -rf /run/heddle /run/heddle.failed /etc/heddle/heddle.conflist /etc/cni/net.d/10-heddle.conflist
    case $(readlink /opt/cni/bin/heddle) in
    "$packaged_program" | /usr/lib/cni/heddle) rm /opt/cni/bin/heddle ;;
    esac
    for group in $groups; do
        if getent group "$group" >/dev/null && command -v groupdel >/dev/null; then
            groupdel "$group" || true
        fi
    done
}

remove_state() {
    if ! remove_plugin && [ -d $plugin_state ]; then
        find /var/lib/heddle/ -mindepth 1 ! -path $plugin_state -delete
        echo "heddle: Docker may still have heddle's plugin. Run 'docker plugin rm --force heddle:swarm', and only then remove /var/lib/heddle" >&2
    else
        rm -rf /var/lib/heddle
    fi
}

# Removes heddle's plugin, and succeeds if no plugin can need its directory any more.
remove_plugin() {
    command -v dockerd >/dev/null || [ -d /var/lib/docker ] || return 0
    # A request would start a stopped engine through its socket unit.
    [ -s /run/docker.pid ] && [ -d "/proc/$(cat /run/docker.pid)" ] || return 1
    engine plugin rm --force heddle:swarm >/dev/null || true
    plugins=$(engine plugin ls --quiet) || return 1
    for plugin in $plugins; do
        config=$(engine plugin inspect "$plugin") || return 1
        case $config in *"\"$plugin_state\""*) return 1 ;; esac
    done
}

engine() {
    timeout 60 docker --host unix:///run/docker.sock "$@" 2>/dev/null
}

has_systemd() {
    [ -d /run/systemd/system ]
}
