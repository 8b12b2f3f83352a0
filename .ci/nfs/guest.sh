#!/bin/bash
# The first process of the guest. It serves /home over NFS to the machines a and b, runs the checks, and powers off.
# A machine is a set of namespaces with its own address, name, ids, /run and /var/tmp. /srv/NAME.pid has a process in it.
# __main__.py sets STAGE, TOOLS, MOUNT and CHECKS.
set -eu
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

prepare_system() {
    mount -t proc proc /proc
    mount -t sysfs sysfs /sys
    mountpoint -q /dev || mount -t devtmpfs dev /dev
    ln -s /proc/self/fd /dev/fd
    mount -t tmpfs srv /srv
    mkdir -p /srv/{stage,tools,disk,lib,etc/{changes,work}}
    mount -t hostfs -o "$STAGE" stage /srv/stage
    mount --bind "$TOOLS" /srv/tools
    mount /dev/ubda /srv/disk
    PATH+=:/srv/tools/sbin:/srv/tools/usr/sbin
    export LD_LIBRARY_PATH=/srv/tools/usr/lib/x86_64-linux-gnu:/srv/tools/lib/x86_64-linux-gnu
    ln -s /srv/tools/usr/lib/uml/modules /srv/lib/modules
    (exec -a modprobe /srv/tools/bin/kmod --dirname /srv --all nfsd nfsv3 nfsv4 veth overlay)
    mount -t overlay -o lowerdir=/etc,upperdir=/srv/etc/changes,workdir=/srv/etc/work etc /etc
    cp -rn /srv/tools/etc/. /etc || true
    printf '%s\n' ana:x:4242:4242::/home/ana:/bin/sh _rpc:x:4243:4243::/run:/bin/false >>/etc/passwd
    printf '%s\n' '127.0.0.1 localhost' '10.0.0.1 server' '10.0.1.2 a' '10.0.2.2 b' >/etc/hosts
    : >/etc/resolv.conf
    : >/etc/machine-id
    mount -t tmpfs tmp /tmp
}

# Gives the current namespaces a host name, and the daemons that version 3 needs for its locks.
start_host() {
    hostname "$1"
    ip link set lo up
    mount -t tmpfs run /run
    mount -t tmpfs lib /var/lib
    mkdir -p /run/rpcbind /var/lib/nfs/{sm,sm.bak,v4recovery}
    touch /var/lib/nfs/{etab,rmtab}
    rpcbind
    rpc.statd --no-notify
}

start_server() {
    start_host server
    ip address add 10.0.0.1/32 dev lo
    echo 1 >/proc/sys/net/ipv4/ip_forward
    install -d -o 4242 -g 4242 -m 700 /srv/disk/home/ana
    mount -t nfsd nfsd /proc/fs/nfsd
    exportfs -i -o rw,root_squash,no_subtree_check,fsid=0 10.0.0.0/16:/srv/disk/home
    rpc.mountd
    # A new server grants no locks during its grace period.
    rpc.nfsd --grace-time 10 4
    echo Y >/proc/fs/nfsd/v4_end_grace
}

# Runs inside the namespaces of the machine NAME.
enter_client() {
    local export=/
    [[ $MOUNT == vers=4* ]] || export=/srv/disk/home
    start_host "$1"
    install -d -m 1777 "/srv/disk/$1"
    mount --bind "/srv/disk/$1" /var/tmp
    cat /proc/sys/kernel/random/uuid >/run/id
    mount --bind /run/id /proc/sys/kernel/random/boot_id
    mount --bind /run/id /etc/machine-id
    # By default, a client trusts its cache that long only for what has not changed recently. A check cannot wait for that.
    mount.nfs "server:$export" /home -o "$MOUNT,actimeo=60"
    sleep infinity &
    echo $! >"/srv/$1.pid"
}

# start_client NAME SUBNET
start_client() {
    ip netns add "$1"
    ip link add "to-$1" up type veth peer name eth0 netns "$1"
    ip address add "$2.1/24" dev "to-$1"
    ip -n "$1" address add "$2.2/24" dev eth0
    ip -n "$1" link set eth0 up
    ip -n "$1" route add default via "$2.1"
    ip netns exec "$1" unshare --mount --uts bash -ec "$(declare -f start_host enter_client); enter_client $1"
}

prepare_system
start_server
start_client a 10.0.1
start_client b 10.0.2
python3 -u /srv/stage/nfs_checks.py &>/srv/stage/report && touch /srv/stage/passed
sync
# This is reboot(2) with LINUX_REBOOT_CMD_POWER_OFF, since the host need not have the program `poweroff`.
python3 -c 'import ctypes; ctypes.CDLL(None).reboot(0x4321FEDC)'
