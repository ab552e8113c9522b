"""Traces every rank of a gang, then replays the traces together under the blocking rules of NCCL and CUDA.

A stream runs its work in order. A send or receive holds its stream until its partner is at the head of its
own, a collective until all members are; calls within a NCCL group proceed together. The rules differ in what
makes the host wait for all streams of its GPU.
"""

import multiprocessing
import multiprocessing.connection
import os
import tempfile
import traceback
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tools.lib.program import Row, new_row

__all__ = ["RULES", "hang_of", "replay_rows"]

RULES = {
    "order alone": (),
    "device syncs": ("devicesync", "free"),
    "lazy loading": ("devicesync", "free", "firstlaunch"),
    "any launch": ("devicesync", "free", "firstlaunch", "launch"),
}
"""Rule -> lines of a trace at which the host waits. Loading a kernel may synchronise the context (CUDA
Programming Guide, Lazy Loading), and a new shape may bring a new kernel at any step."""

Trace = Sequence[Sequence[str]]
Communicator = tuple[int, str]
"""Number of the call that made it, and its colour."""


class _Call(NamedTuple):
    """A call of NCCL."""

    name: str
    communicator: Communicator
    num_bytes: int
    peer: int


class _Rank:
    """Host and streams of one rank."""

    def __init__(self, trace: Trace, members: dict[Communicator, dict[int, "_Rank"]]) -> None:
        self.trace, self.at = trace, 0
        self.streams: dict[str, deque[tuple[str, Any]]] = defaultdict(deque)
        self._events: dict[str, int] = {}
        self._recorded: set[int] = set()
        self._depth, self._grouped = 0, dict[str, list[_Call]]()
        self._communicators: dict[str, Communicator] = {}
        self.places: dict[Communicator, int] = {}
        for number, line in enumerate(line for line in trace if line[0] in ("init", "split")):
            own, colour = (line[1], "") if line[0] == "init" else (line[7], line[3])
            self._communicators[own] = key = number, colour
            self.places[key] = int(line[5])
            members[key][int(line[5])] = self

    def run_host(self, blocking: Sequence[str]) -> bool:
        """Give work to the streams until the host must wait; returns whether it gave any."""
        before = self.at
        while self.at < len(self.trace) and not self._waits(self.trace[self.at], blocking):
            self._take(self.trace[self.at])
            self.at += 1
        return self.at > before

    def _waits(self, line: Sequence[str], blocking: Sequence[str]) -> bool:
        if line[0] == "eventsync":
            return line[1] in self._events and self._events[line[1]] not in self._recorded
        return (
            bool(self.streams[line[1]]) if line[0] == "streamsync" else line[0] in blocking and self.is_busy
        )

    def _take(self, line: Sequence[str]) -> None:
        if line[0] == "record":
            self._events[line[1]] = self.at
            self.streams[line[2]].append(("record", self.at))
        elif line[0] == "wait" and line[1] in self._events:
            self.streams[line[2]].append(("wait", self._events[line[1]]))
        elif line[0] == "nccl":
            call = _Call(line[1], self._communicators[line[2]], int(line[3]), int(line[4]))
            self._grouped.setdefault(line[5], []).append(call)
        self._depth += {"groupstart": 1, "groupend": -1}.get(line[0], 0)
        while self._grouped and not self._depth:
            stream, calls = self._grouped.popitem()
            self.streams[stream].append(("nccl", calls))

    @property
    def is_busy(self) -> bool:
        return any(self.streams.values())

    def run_streams(self) -> bool:
        """Drop the work that needs no other rank; returns whether there was any."""
        before = sum(map(len, self.streams.values()))
        for stream in self.streams.values():
            while stream and self._is_done(*stream[0]):
                kind, event = stream.popleft()
                self._recorded |= {event} if kind == "record" else set()
        return sum(map(len, self.streams.values())) < before

    def _is_done(self, kind: str, what: Any) -> bool:
        return kind == "record" or (what in self._recorded if kind == "wait" else not what)

    def heads(self) -> Iterator[tuple[list[_Call], _Call]]:
        """Calls that are running, each with its group."""
        for stream in self.streams.values():
            if stream and stream[0][0] == "nccl":
                yield from ((stream[0][1], call) for call in stream[0][1])

    def complete_one(self, members: dict[Communicator, dict[int, "_Rank"]]) -> bool:
        """Complete a running call whose partners all run theirs; returns whether there was one."""
        for group, call in self.heads():
            if call.name == "recv":
                continue
            ranks, wanted = members[call.communicator], call
            others = [rank for rank in ranks.values() if rank is not self]
            if call.name == "send":
                others, wanted = (
                    [ranks[call.peer]],
                    call._replace(name="recv", peer=self.places[call.communicator]),
                )
            found = [head for other in others if (head := other.running(wanted))]
            if len(found) == len(others):
                assert all(each.num_bytes == call.num_bytes for _, each in found), f"sizes differ: {call}"
                for calls, each in ((group, call), *found):
                    calls.remove(each)
                return True
        return False

    def running(self, wanted: _Call) -> tuple[list[_Call], _Call] | None:
        """The first running call that is this one but for its size."""
        return next(
            (head for head in self.heads() if head[1]._replace(num_bytes=wanted.num_bytes) == wanted), None
        )


def hang_of(traces: Sequence[Trace], blocking: Sequence[str]) -> str:
    """Place where the ranks wait for each other for ever; empty if they all come to their end."""
    made = [sum(line[0] == "split" for line in trace) for trace in traces]
    if len(set(made)) > 1:
        return f"the ranks call the collective ncclCommSplit {made} times"
    members: dict[Communicator, dict[int, _Rank]] = defaultdict(dict)
    ranks = [_Rank(trace, members) for trace in traces]
    while sum(rank.run_host(blocking) + rank.run_streams() + rank.complete_one(members) for rank in ranks):
        pass
    for number, rank in enumerate(ranks):
        if rank.at < len(rank.trace) or rank.is_busy:
            line = " ".join(rank.trace[min(rank.at, len(rank.trace) - 1)])[:70]
            return (
                f"rank {number} at line {rank.at}, {line}; its GPU runs {[call for _, call in rank.heads()]}"
            )
    return ""


def _trace_rank(program: Callable[[int], object], rank: int, folder: str) -> None:
    os.environ["NULL_GPU_TRACE"] = f"{folder}/{rank}"
    try:
        program(rank)
    except Exception:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def _traces(program: Callable[[int], object], world_size: int) -> list[Trace]:
    with tempfile.TemporaryDirectory() as folder:
        fork = multiprocessing.get_context("fork")
        ranks = [fork.Process(target=_trace_rank, args=(program, rank, folder)) for rank in range(world_size)]
        for rank in ranks:
            rank.start()
        while running := [rank.sentinel for rank in ranks if rank.exitcode is None]:
            multiprocessing.connection.wait(running)
            assert not any(rank.exitcode for rank in ranks), "a rank failed, see above"
        texts = [Path(folder, str(rank)).read_text() for rank in range(world_size)]
    return [[line.split() for line in text.splitlines() if line] for text in texts]


def replay_rows(name: str, program: Callable[[int], object], world_size: int) -> list[Row]:
    """A row with the number of rules under which a gang hangs.

    ``program`` gets a rank, and runs in a fork with ``one_rank.world_of``; the caller must not have used the
    GPU.
    """
    traces = _traces(program, world_size)
    num_calls = sum(line[0] == "nccl" for trace in traces for line in trace)
    assert num_calls, f"{name}: the ranks do not communicate"
    hangs = [f"; {rule}: {hang}" for rule, blocking in RULES.items() if (hang := hang_of(traces, blocking))]
    return [new_row(f"{name}, {num_calls} NCCL calls{''.join(hangs[:1])}", len(hangs), "hangs", at_most=0)]
