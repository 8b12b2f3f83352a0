"""Checks forwarding and compression between real machines in network namespaces, by the bytes on their links.

    python3 tests/forwarding.py PROGRAM

It needs root, iproute2 and nftables.
"""

import os
import subprocess
import sys
import tempfile

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../benches/support"))

from harness import ISOLATE, until
from network import REMOTE, Host, finish

SIZE = 6_000_000
MBIT = 40
FIREWALL = """nft 'add table ip f; add chain ip f in { type filter hook input priority 0; };
    add rule ip f in iifname eth0 tcp flags syn / syn,ack drop'"""


class Lab:
    def __init__(self, master, workers, *options):
        self.master = Host(master, MBIT)
        self.master.start_lab()
        self.workers = []
        self.add(workers, *options)

    def add(self, programs, *options):
        self.workers += [Host(program, MBIT) for program in programs]
        self.master.add_workers(self.workers[-len(programs) :], *options)

    def fill(self, piece=SIZE, source="cat /dev/urandom"):
        self.master.shell(f"rm -rf data; mkdir data; {source} | head -c {SIZE} | split -a 4 -b {piece} - data/")

    def copies_sent(self, option, meanwhile=lambda: None):
        """Runs as many jobs as there are workers. Each lasts until all of them have checked the data."""
        checksum = self.master.shell("cat data/* | cksum").strip()
        barrier = tempfile.mkdtemp(dir=os.getcwd())
        line = f"""test "$(cat data/* | cksum)" = '{checksum}' && touch {barrier}/{{}} &&
            until test -e {barrier}/open; do sleep 0.2; done"""
        before = self.master.traffic()[0]
        jobs = f"1..{len(self.workers)}"
        batch = self.master.start(self.master.program, "each", REMOTE, option, "data", line, ":::", jobs)
        meanwhile()
        until("all workers have the data", lambda: len(os.listdir(barrier)) >= len(self.workers) or batch.poll())
        os.mkdir(f"{barrier}/open")
        finish(batch)
        copies = (self.master.traffic()[0] - before) / SIZE
        print(f"  {option}: the master has sent {copies:.2f} copies", flush=True)
        return copies


def one_copy_leaves_the_master_also_for_small_files_and_sealed_workers(new):
    lab = Lab(new, [new] * 2)
    assert "--forward=false" in (lab.workers[0].home / "log").read_text()
    lab.master.node("admin", "secret", "seal.key")
    lab.add([new] * 2, f"--seal-key-file={lab.master.home}/seal.key")
    for option in "--dataset", "--input":
        for piece in SIZE, 50_000:
            lab.fill(piece)
            assert lab.copies_sent(option) < 2.9


def a_worker_that_opts_out_opens_no_port_and_still_gets_compressed_text(new):
    lab = Lab(new, [new], "--forward=false")
    lab.fill(source="yes one line of text")
    assert lab.copies_sent("--input") < 0.8
    assert lab.workers[0].address not in lab.workers[0].shell("ss -Hltn")


def the_master_serves_workers_with_firewalls_between_them(new):
    lab = Lab(new, [new] * 3)
    for worker in lab.workers:
        worker.shell(FIREWALL)
    lab.fill()
    assert 3 < lab.copies_sent("--dataset") < 3.9


def the_chain_survives_a_worker_that_dies_while_it_forwards(new):
    lab = Lab(new, [new] * 4)

    def unplug():
        until("a worker forwards", lambda: any(worker.traffic()[0] > SIZE / 4 for worker in lab.workers))
        lab.workers.sort(key=Host.traffic)
        lab.workers.pop().shell("ip link set eth0 down")

    lab.fill()
    assert lab.copies_sent("--dataset", unplug) < 2.9


def a_corrupt_cache_reaches_no_job(new):
    lab = Lab(new, [new])
    holder = lab.workers.pop()
    lab.fill()
    for option in "--input", "--dataset":
        lab.master.node("submit", "--wait", REMOTE, option, "data", "--", "true")
    lab.master.node("submit", REMOTE, "--", "sleep", "300")
    holder.shell(f"find . -size {SIZE}c -exec dd if=/dev/zero of={{}} count=1 conv=notrunc status=none ';'")
    lab.add([new] * 3)
    for option in "--input", "--dataset":
        lab.copies_sent(option)
    logs = "".join(log.read_text() for worker in lab.workers for log in worker.home.glob("**/log"))
    assert "arrived damaged" in logs or holder.traffic()[0] < SIZE


TESTS = [
    one_copy_leaves_the_master_also_for_small_files_and_sealed_workers,
    a_worker_that_opts_out_opens_no_port_and_still_gets_compressed_text,
    the_master_serves_workers_with_firewalls_between_them,
    the_chain_survives_a_worker_that_dies_while_it_forwards,
    a_corrupt_cache_reaches_no_job,
]

if __name__ == "__main__":
    if os.getpid() == 1:
        sys.exit(globals()[sys.argv[1]](*sys.argv[2:]))
    programs = [os.path.abspath(path) for path in sys.argv[1:]] or sys.exit(__doc__)
    failures = 0
    for test in TESTS:
        with tempfile.TemporaryDirectory(prefix="forwarding-") as directory:
            command = [*ISOLATE, sys.executable, "-B", os.path.abspath(__file__), test.__name__, *programs]
            code = subprocess.run(command, cwd=directory).returncode
        print(f"test {test.__name__} ... {'FAILED' if code else 'ok'}", flush=True)
        failures += code != 0
    sys.exit(failures)
