"""A private Slurm cluster in network namespaces, and a lab outside its firewall.

    c1, c2, login2 -- 10.77.0.0/24 -- login -- 10.88.0.0/24 -- desk

The login node forwards no packets. It must run as root, in namespaces that end with it, and in an empty home directory.
"""

import os
import subprocess
import time
from pathlib import Path

HOME = Path.cwd()
USER_ID = 4242
HOSTS = {"c1": "10.77.0.11", "c2": "10.77.0.12", "login2": "10.77.0.2", "desk": "10.88.0.2"}

CONFIGURATION = f"""
ClusterName=test
SlurmctldHost=login(10.77.0.1)
StateSaveLocation=/run/slurm
SlurmdSpoolDir=/run/slurm/%n
SlurmdPidFile=/run/slurm/%n.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
DefMemPerCPU=300
JobAcctGatherType=jobacct_gather/linux
JobAcctGatherParams=OverMemoryKill
JobAcctGatherFrequency=task=1
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
TaskProlog={HOME}/etc/prolog
MinJobAge=3600
GresTypes=gpu
NodeName=c1 CPUs=6 RealMemory=4000
NodeName=c2 CPUs=6 RealMemory=4000 Gres=gpu:2
PartitionName=cpu Nodes=c[1-2] Default=YES MaxTime=60
PartitionName=gpu Nodes=c2
"""

# Like many sites, this one gives each job a directory on the disk of its node.
PROLOG = """#!/bin/sh
mkdir -p /run/local/$SLURM_JOB_ID
[ -n "$SLURM_TMPDIR" ] || echo export SLURM_TMPDIR=/run/local/$SLURM_JOB_ID
"""


def write(name: str, text: str) -> None:
    path = HOME / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    os.chown(path.parent, USER_ID, USER_ID)


def run(line: str, host: str = "login", as_root: bool = False) -> "subprocess.CompletedProcess[str]":
    enter = [] if host == "login" else ["nsenter", f"--net=/run/netns/{host}", f"--uts=/run/{host}.uts"]
    user = [] if as_root else ["setpriv", f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups"]
    variables = {**os.environ, "XDG_STATE_HOME": str(HOME / ("desk" if host == "desk" else "state"))}
    command = [*enter, *user, "bash", "-ec", line]
    return subprocess.run(command, env=variables, text=True, capture_output=True, input="", timeout=240)


def shell(line: str, host: str = "login", as_root: bool = False) -> str:
    done = run(line, host, as_root)
    assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
    return done.stdout


def wait_for(line: str, host: str = "login") -> None:
    deadline = time.monotonic() + 120
    while run(line, host).returncode != 0:
        assert time.monotonic() < deadline, line
        time.sleep(0.5)


def wait_for_empty_queue() -> None:
    wait_for("! squeue --noheader | grep .")


def start() -> None:
    os.environ.update(SLURM_CONF=f"{HOME}/etc/slurm.conf", USER="ana", NODE_AUTOSTART="false")
    write("etc/slurm.conf", CONFIGURATION)
    write("etc/gres.conf", "NodeName=c2 Name=gpu File=/run/gpu[0-1]\n")
    write("etc/prolog", PROLOG)
    write("etc/passwd", Path("/etc/passwd").read_text() + f"ana:*:{USER_ID}:{USER_ID}::{HOME}:/bin/bash\n")
    write("etc/group", Path("/etc/group").read_text() + f"ana:x:{USER_ID}:\n")
    names = {**HOSTS, "login": "10.77.0.1", "localhost": "127.0.0.1"}
    write("etc/hosts", "".join(f"{address} {name}\n" for name, address in names.items()))
    if int(shell("sbatch --version", as_root=True).split()[1][:2]) >= 24:
        write("etc/cgroup.conf", "CgroupPlugin=disabled\n")
    # A FUSE mount stands in for the home directory on NFS.
    setup = f"""
        mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /var/tmp
        for file in passwd group hosts; do mount --bind etc/$file /etc/$file; done
        mkdir -m 777 /run/local /run/slurm /run/munge /run/unshared server state; mkdir /run/sshd
        chown -R {USER_ID} .; bindfs server state
        mknod /run/gpu0 c 1 3; mknod /run/gpu1 c 1 5
        echo 0 > /proc/sys/net/ipv4/ip_forward
        for net in 77 88; do ip link add net$net up type bridge; ip address add 10.$net.0.1/24 dev net$net; done
        mungekey -c -k /run/key; munged --force --key-file /run/key --log-file /run/munge/log --seed-file /run/seed
        slurmctld -D >slurmctld.log 2>&1 &"""
    for host, address in HOSTS.items():
        net = address.split(".")[1]
        setup += f"""
            ip netns add {host}; touch /run/{host}.uts; unshare --uts=/run/{host}.uts hostname {host}
            ip link add {host} up master net{net} type veth peer name cable netns {host}
            ip -n {host} link set lo up; ip -n {host} link set cable up
            ip -n {host} address add {address}/24 dev cable; ip -n {host} route add default via 10.{net}.0.1"""
    shell(setup, as_root=True)
    for host in ("c1", "c2"):
        daemon = "mount -t tmpfs tmpfs /run/unshared; exec slurmd -D"
        shell(f"unshare --mount sh -c '{daemon}' >{host}.log 2>&1 &", host, as_root=True)
    wait_for("sinfo --noheader --partition cpu | grep ' 2  *idle '")


def join_through_tunnel() -> None:
    """Starts a lab on the desk that runs no commands, and that the login node reaches only through SSH."""
    shell("node up --host 127.0.0.1 --allow-exec=false --slots 1; ssh-keygen -q -t ed25519 -N '' -f key", "desk")
    options = f"-f /dev/null -h {HOME}/key -o AuthorizedKeysFile={HOME}/key.pub -o StrictModes=no -o PidFile=none"
    shell(f"/usr/sbin/sshd {options} -E {HOME}/sshd.log", "desk", as_root=True)
    write("etc/known", "desk " + Path("key.pub").read_text())
    wait_for("ssh -fN -F none -i key -o UserKnownHostsFile=etc/known -L 9201:127.0.0.1:9101 desk >ssh.log 2>&1")
    shell(shell("node invite --trust", "desk").strip().replace(":9101", ":9201") + " --slurm 1")
