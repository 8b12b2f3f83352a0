"""The workloads, and the time that an ideal pool needs for each. Random ones have fixed seeds."""

import heapq
import random
from dataclasses import dataclass


@dataclass(frozen=True)
class Burst:
    """Jobs that go to one master together, `at` seconds after their stage began. Each sleeps for its milliseconds."""

    at: float
    master: int
    jobs: list[int]
    measured: bool = True


# Bursts in the order of their time. A stage begins when the measured jobs of the stage before it have ended.
Stage = list[Burst]


@dataclass(frozen=True)
class Workload:
    name: str
    masters: int
    stages: list[Stage]
    workers: int = 4
    slots: int = 1
    # The measured jobs belong to a master that has lent its slots. The ideal is its own farm, had it lent nothing.
    is_of_owner: bool = False

    def title(self) -> str:
        return f"{self.masters}x{self.workers}x{self.slots} {self.name}"

    def usable_slots(self) -> int:
        if self.is_of_owner:
            return self.workers * self.slots
        taken = sum(len(burst.jobs) for stage in self.stages for burst in stage if not burst.measured)
        return self.masters * self.workers * self.slots - taken

    def ideal(self) -> float:
        """Seconds for the measured jobs in one pool without any overhead, first come, first served."""
        return sum(in_one_pool(measured(stage), self.usable_slots()) for stage in self.stages)


def measured(stage: Stage) -> Stage:
    return [burst for burst in stage if burst.measured]


def in_one_pool(bursts: Stage, slots: int) -> float:
    free_at = [0.0] * slots
    for burst in bursts:
        for ms in burst.jobs:
            heapq.heapreplace(free_at, max(free_at[0], burst.at) + ms / 1000)
    return max(free_at) - bursts[0].at


def mixed(slots: int) -> Stage:
    """Many short jobs and a few long ones, all at the first master."""
    return [Burst(0, 0, random.Random(1).choices([50, 200, 1000, 3000], weights=[8, 7, 4, 1], k=12 * slots))]


def steady(masters: int, slots: int) -> Stage:
    """Single jobs at random times for 6 s, which fill 90 % of all slots. The first master gets half of them."""
    chance = random.Random(2)
    jobs_per_second = 0.9 * slots / 0.3
    bursts = []
    at = 0.0
    while at < 6:
        master = 0 if chance.random() < 0.5 else chance.randrange(1, masters)
        bursts.append(Burst(at, master, [chance.randint(100, 500)]))
        at += chance.expovariate(jobs_per_second)
    return bursts


def chain(masters: int, slots: int) -> list[Stage]:
    """Ten bursts of 300 ms jobs, each at any master, and each only when the one before it has ended."""
    chance = random.Random(3)
    return [[Burst(0, chance.randrange(masters), [300] * chance.randint(slots // 2, 2 * slots))] for _ in range(10)]


def workloads_for(masters: int) -> list[Workload]:
    def at_first(count: int, ms: int) -> list[Stage]:
        return [[Burst(0, 0, [ms] * count)]]

    def at_owner(count: int, ms: int) -> list[Stage]:
        return [[Burst(0, 0, [5000] * 100 * masters, measured=False), Burst(4, 1, [ms] * count)]]

    slots = 4 * masters
    common = [
        Workload("600 x 200 ms", masters, at_first(600, 200)),
        Workload("12 x 5 s", masters, at_first(12, 5000)),
        Workload("6 x 5 s", masters, at_first(6, 5000)),
        Workload("600 x 200 ms at two masters", masters, [[Burst(0, 0, [200] * 600), Burst(0, 1, [200] * 600)]]),
        Workload("480 x 1 s", masters, at_first(480, 1000), slots=4),
        Workload("mixed durations", masters, [mixed(slots)]),
        Workload("steady arrivals at all masters", masters, [steady(masters, slots)]),
        Workload("chain of short bursts", masters, chain(masters, slots)),
        Workload("owner gets 12 x 2 s", masters, at_owner(12, 2000), is_of_owner=True),
    ]
    if masters > 3:
        return common
    busy = [Burst(0, master, [60_000] * 4, measured=False) for master in range(1, masters)]
    return common + [
        Workload("owner gets 200 x 200 ms", masters, at_owner(200, 200), is_of_owner=True),
        Workload("96 x 1 s", masters, at_first(96, 1000)),
        Workload("360 x 1 s, others 1/4 busy", masters, [[*busy, Burst(0.5, 0, [1000] * 360)]], slots=4),
        Workload("400 x 200 ms", masters, at_first(400, 200), workers=1, slots=4),
    ]


WORKLOADS = workloads_for(3) + workloads_for(8)
