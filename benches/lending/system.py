"""What the benchmark needs from each system that it measures."""

from dataclasses import dataclass
from typing import Protocol

from workloads import Burst


@dataclass(frozen=True)
class Timing:
    """Seconds from the first submission of the measured jobs of a stage."""

    last_end: float
    # Until the first job began on a worker of another master. `None`: none did, or the system has no owners.
    first_borrowed: float | None = None


class System(Protocol):
    """A system whose workers are ready. It keeps its files in the current directory. Stages are counted from 0."""

    def submit(self, stage: int, burst: Burst) -> None:
        """Submits jobs, without waiting for their end."""

    def wait(self, stage: int) -> None:
        """Returns when the measured jobs of the stage have succeeded. Raises an error if they do not."""

    def timing(self, stage: int) -> Timing:
        """The times of a stage that has ended. They do not depend on how soon `wait` has noticed that."""
