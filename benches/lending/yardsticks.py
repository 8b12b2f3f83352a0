"""HyperQueue and Dask, each as one pool with as many workers and slots as all farms together.

The setup favours them where there is a choice. Scheduler and workers share one process, and keep no journal. Every slot
has run a job before the clock starts. A job counts as ended on its worker, before the scheduler knows of it.
"""

import os
import time
from collections import Counter, defaultdict
from importlib import import_module
from pathlib import Path
from typing import Any

from harness import PATIENCE, until
from system import Timing
from workloads import Burst, Workload

# The stage of the jobs that run before the clock starts.
WARM_UP = -1


def warm_up(pool: "HyperQueue | Dask", load: Workload) -> None:
    pool.submit(WARM_UP, Burst(0, 0, [200] * load.masters * load.workers * load.slots))
    pool.wait(WARM_UP)


class HyperQueue:
    """Its jobs are always processes. Each creates a file when it has slept, whose time is the end of the job."""

    def __init__(self, load: Workload) -> None:
        clusters = import_module("hyperqueue.cluster")
        self.new_job = import_module("hyperqueue").Job
        self.cluster = clusters.LocalCluster(os.getcwd())
        for _ in range(load.masters * load.workers):
            self.cluster.start_worker(clusters.WorkerConfig(cores=load.slots))
        self.client = self.cluster.client()
        self.begins: dict[int, float] = {}
        self.counts: Counter[int] = Counter()
        warm_up(self, load)

    def submit(self, stage: int, burst: Burst) -> None:
        os.makedirs(f"stage{stage}", exist_ok=True)
        job = self.new_job(default_workdir=os.getcwd())
        for ms in burst.jobs:
            command = ["sleep", str(ms / 1000)]
            if burst.measured:
                self.counts[stage] += 1
                command = ["sh", "-c", f"sleep {ms / 1000} && : > stage{stage}/{self.counts[stage]}"]
            job.program(command, stdout=None, stderr=None)
        if burst.measured:
            self.begins.setdefault(stage, time.time())
        self.client.submit(job)

    def wait(self, stage: int) -> None:
        until("all jobs have ended", lambda: len(os.listdir(f"stage{stage}")) == self.counts[stage])

    def timing(self, stage: int) -> Timing:
        return Timing(max(file.stat().st_mtime for file in Path(f"stage{stage}").iterdir()) - self.begins[stage])


def sleep(ms: int) -> float:
    time.sleep(ms / 1000)
    return time.monotonic()


class Dask:
    """Its jobs are functions on threads, which return the time of their end."""

    def __init__(self, load: Workload, is_isolated: bool) -> None:
        self.distributed = import_module("distributed")
        # Without sockets it is faster, but then it looks for the outer address of the machine.
        transport = {"protocol": "inproc://"} if is_isolated else {"protocol": "tcp://", "host": "127.0.0.1"}
        cluster = self.distributed.LocalCluster(
            n_workers=load.masters * load.workers,
            threads_per_worker=load.slots,
            processes=False,
            # Each worker would count the memory of the whole process as its own.
            memory_limit=0,
            # Even without a dashboard the scheduler serves HTTP, by default on all interfaces.
            dashboard_address="127.0.0.1:0",
            scheduler_kwargs={"dashboard": False},
            **transport,
        )
        self.client = self.distributed.Client(cluster)
        self.begins: dict[int, float] = {}
        self.measured: dict[int, list[Any]] = defaultdict(list)
        # Dask cancels a job when nobody holds its future.
        self.background: list[Any] = []
        warm_up(self, load)

    def submit(self, stage: int, burst: Burst) -> None:
        if burst.measured:
            self.begins.setdefault(stage, time.monotonic())
        futures = self.measured[stage] if burst.measured else self.background
        futures += self.client.map(sleep, burst.jobs, pure=False)

    def wait(self, stage: int) -> None:
        self.distributed.wait(self.measured[stage], timeout=PATIENCE)

    def timing(self, stage: int) -> Timing:
        return Timing(max(self.client.gather(self.measured[stage])) - self.begins[stage])
