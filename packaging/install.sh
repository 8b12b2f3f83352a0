#!/bin/sh
# Installs and starts the services of mutirão on this machine: sudo sh install.sh [PROGRAM]
#
# A service is installed if its configuration is beside this script, as `mutirao admin setup` writes it, or already in
# /etc. PROGRAM is by default the file `mutirao` beside this script, or else the installed one. A later run replaces the
# program, units, tokens and certificates. It keeps configuration and state, and restarts nothing for a renewal. Where
# the Debian package is installed, its program and units are used, unless this script has installed its own before.
# shellcheck disable=SC2086 # Roles and units are fixed words.
set -eu
here=$(dirname -- "$0")
installed=/usr/local/bin/mutirao
# Copies in /usr/local and /etc would hide the files of the package, and so its upgrades.
packaged=false
if [ -f /usr/lib/systemd/system/mutirao.service ] && [ -x /usr/bin/mutirao ] && [ ! -f /etc/systemd/system/mutirao.service ] &&
    [ ! -f /etc/systemd/system/mutirao-worker.service ] && [ ! -f /etc/systemd/system/mutirao-proxy.service ]; then
    packaged=true installed=/usr/bin/mutirao
fi
program=${1:-$here/mutirao}
[ $# -gt 0 ] || [ -f "$program" ] || program=$installed
case $program in */*) ;; *) program=./$program ;; esac

refuse() {
    echo "error: $1. Nothing was changed." >&2
    exit 1
}

# Sets the names of the unit, the user and the configuration file of a role.
choose() {
    case $1 in
        master) unit=mutirao config=mutirao.toml ;;
        worker) unit=mutirao-worker config=mutirao-worker.toml ;;
        proxy) unit=mutirao-proxy config=mutirao-proxy.env ;;
    esac
}

# put FROM TO MODE OWNER replaces a file in one step, because a running node may read it at any time.
put() {
    install -D -m "$3" -o "$4" -- "$1" "$2.new"
    mv -f -- "$2.new" "$2"
}

# Debian resolves the name of a machine to 127.0.1.1 on that machine. Its worker would then call its own master over
# loopback, and offer its instances at an address that no other machine reaches.
name_the_address_of_the_worker() {
    name=$(sed 's/:[0-9]*$//' "$here/address")
    case $name in localhost | 127.* | \[*) return ;; esac
    getent ahosts "$name" | grep -q '^127\.\|^::1 ' || return 0
    address=$({
        sed -n 's/^master = //p' "/etc/$config" | tr , '\n' | sed 's/:[0-9]*".*//' | tr -d '[]" ' |
            xargs -n 1 getent ahosts | cut -d ' ' -f 1 | xargs -r -n 1 ip route get | sed -n 's/.* src \([^ ]*\).*/\1/p'
        hostname -I | tr ' ' '\n'
    } 2>/dev/null | grep -v '^127\.\|^::1$\|^$' | head -n 1)
    [ -n "$address" ] || return 0
    echo "host = \"$address\"" >>"/etc/$config"
    echo "$name is a loopback address here, so /etc/$config names $address as the address of instances"
}

if $packaged; then
    cmp -s -- "$program" $installed || echo "$program is not used, because $installed is installed from a package"
    program=$installed
fi
[ "$(id -u)" = 0 ] || refuse "only root can install services; run this with sudo"
[ -d /run/systemd/system ] || refuse "this machine does not run systemd"
"$program" --version >/dev/null || refuse "$program does not run here; name a build of mutirao for this machine"
roles=
units=
for role in proxy worker master; do
    choose $role
    [ -f "$here/$unit.service" ] || continue
    [ -f "$here/$config" ] || [ -f "/etc/$config" ] || continue
    roles="$roles $role"
    units="$units $unit"
    if [ -f "$here/$config" ] && [ -f "/etc/$config" ] && ! grep -q "/etc/mutirao/$role/" "/etc/$config"; then
        refuse "/etc/$config does not use the files in /etc/mutirao/$role; move it away to take the new configuration"
    fi
done
[ -n "$roles" ] || refuse "there is no configuration; write /etc/mutirao.toml or /etc/mutirao-worker.toml first"
secret=/etc/mutirao/master/secret
if [ -f "$here/master/secret" ] && [ -f $secret ] && ! cmp -s -- "$here/master/secret" $secret; then
    refuse "$secret is another secret; remove it if this machine shall leave its present cluster"
fi

for role in $roles; do
    choose $role
    # Earlier units had a dynamic user of the same name, which exists for as long as they run.
    [ "$(systemctl show --value -p DynamicUser $unit)" != yes ] || systemctl stop $unit
    if ! $packaged && systemctl -q is-active $unit; then
        { cmp -s -- "$program" $installed && cmp -s -- "$here/$unit.service" /etc/systemd/system/$unit.service; } ||
            echo "$unit runs in its previous version until: sudo systemctl restart $unit"
    fi
    echo "u $unit - \"mutirao $role\"" | SYSTEMD_LOG_LEVEL=warning systemd-sysusers -
    $packaged || put "$here/$unit.service" /etc/systemd/system/$unit.service 644 root
    [ -f "$here/$config" ] || continue
    install -d -m 755 /etc/mutirao
    install -d -m 750 -g $unit /etc/mutirao/$role
    for file in "$here/$role"/*; do
        put "$file" "/etc/mutirao/$role/${file##*/}" 600 $unit
    done
    if [ ! -f "/etc/$config" ]; then
        put "$here/$config" "/etc/$config" 644 root
        [ $role != worker ] || name_the_address_of_the_worker
    elif ! cmp -s -- "$here/$config" "/etc/$config"; then
        echo "kept /etc/$config, which differs from $here/$config"
    fi
done
cmp -s -- "$program" $installed || put "$program" $installed 755 root
if [ -f /etc/mutirao.toml ] && ! grep -q '^ *\(secret-file\|insecure\|tls-ca\) *=' /etc/mutirao.toml; then
    echo "/etc/mutirao.toml has no secret, so the master neither takes commands from you nor gives them to mutirao-worker. See 'Adding a secret to the units' in docs/operations.md."
fi

systemctl daemon-reload
# All at once, so that a worker starts after its master. Failures are reported below.
systemctl -q enable $units
systemctl start $units || true
# A mistake in a configuration ends its service at once.
sleep 2
code=0
for unit in $units; do
    if systemctl -q is-active $unit; then
        echo "$unit runs, and starts with the machine"
    else
        echo "error: $unit is installed, but does not run; see: journalctl -u $unit" >&2
        code=1
    fi
done
exit $code
