"""Numbers the equal calls of an executor with `update=True`, so that each job answers one submission.

A submission gets the next number, and so a job of its own, unless it can take the place of an earlier one:

- Any submission may replace one whose result the program has never seen, such as the rest of an abandoned `map`.
- If a notebook's cell has failed, only that cell may replace its submissions. The program may have kept their results,
  and the random draws of another cell must not repeat them.
"""

from __future__ import annotations

import collections
import dataclasses
import heapq
import weakref
from collections.abc import Callable

from .._cluster._bridge import Fields
from .._cluster._calls import Call
from . import _cells
from ._freshness import Verdict


@dataclasses.dataclass(eq=False)
class Claim:
    """A submission. It outlives its call, whose result it does not keep alive."""

    number: int
    digest: str
    call: weakref.ref[Call]
    # From `_cells.place`.
    cell: str
    # The `KEY`, `IDENTITY`, `JOB_ID` and `STATUS` of its latest job. The last two are `None` if they are unknown.
    job: Fields | None = None
    # Whether that job was made for an earlier submission.
    is_taken_over: bool = False
    # Tells from the record of such a job why the call must run again.
    check: Callable[[str, bytes], Verdict] | None = None
    classes: tuple[object, ...] = ()
    is_replaced: bool = False


class Claims:
    """`Bridge.lock` guards it."""

    def __init__(self) -> None:
        self._counts: collections.Counter[str] = collections.Counter()
        # Heaps of the claims that may be replaced, by their digest and the cell that may do so. `None` is for any.
        self._spare: dict[tuple[str, str | None], list[tuple[int, int, Claim]]] = {}
        # The claims of failed cells whose calls may still be open.
        self._failed: dict[str, list[Claim]] = {}
        self._cell: _cells.Cell | None = None
        self._of_cell: list[Claim] = []

    def release(self, claim: Claim, cell: str | None = None) -> None:
        """Lets a later submission replace this one, from that cell or from anywhere."""
        heapq.heappush(self._spare.setdefault((claim.digest, cell), []), (claim.number, id(claim), claim))

    def superseded(self, digest: str, cell: str) -> list[Call]:
        """The calls of a cell's failed executions, once it repeats one of them."""
        self._follow_cells()
        claims = self._failed.pop(cell, []) if self._first_spare(digest, cell) else []
        return [call for claim in claims if (call := claim.call()) and not call.done()]

    def add(self, call: Call, digest: str, cell: str, is_stored: Callable[[int], bool]) -> Claim:
        """The new claim has the number and the job of one that it replaces.

        `cell` is empty outside a cell. `is_stored` tells whether an earlier run has left a result for a number.
        """
        spares = filter(None, (self._first_spare(digest, None), self._first_spare(digest, cell)))
        spare = min(spares, key=lambda claim: claim.number, default=None)
        has_result = spare and spare.job and spare.job["STATUS"] == "OK"
        if spare and (has_result or not is_stored(self._counts[digest] + 1)):
            spare.is_replaced = True
            job = spare.job if has_result or not spare.job else {**spare.job, "STATUS": None}
            claim = Claim(spare.number, digest, weakref.ref(call), cell, job)
        else:
            self._counts[digest] += 1
            claim = Claim(self._counts[digest], digest, weakref.ref(call), cell)
        if cell:
            self._follow_cells()
            self._of_cell.append(claim)
        return claim

    def _first_spare(self, digest: str, cell: str | None) -> Claim | None:
        heap = self._spare.get((digest, cell), [])
        while heap and heap[0][2].is_replaced:
            heapq.heappop(heap)
        return heap[0][2] if heap else None

    def _follow_cells(self) -> None:
        ended, self._cell = self._cell, _cells.running()
        if ended is not self._cell:
            claims, self._of_cell = self._of_cell, []
            for claim in claims if ended and ended.has_failed else ():
                cell = ended and ended.name or claim.cell
                self.release(claim, cell)
                self._failed.setdefault(cell, []).append(claim)
