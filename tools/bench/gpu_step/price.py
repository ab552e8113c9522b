"""Replay the trace of one rank's step on a model of H100s: kernels, launches, streams and NCCL.

The other ranks are never late. No constant was fitted to a measured training.
"""

import json
import math
from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

__all__ = ["PEAK_FLOPS", "PricedStep", "kernel_seconds", "price"]

PEAK_FLOPS = 989e12
FLOAT32_FLOPS = 47e12
MATMUL_SHARE = 0.72
"""Of the peak, for a long inner dim and whole waves of tiles."""
GROUPED_SHARE = 0.85
NUM_MULTIPROCESSORS = 132
ATTENTION_FLOPS = {"sdpa": 500e12, "fa2": 320e12, "triton": 340e12}
"""Causal and long, after arXiv:2407.08608; on an H100, ``sdpa`` is cuDNN."""
SMALL_HEAD_SHARE = 0.85
MEMORY_BANDWIDTH = 3.35e12
ACCESS_SHARES = {"dense": 0.88, "strided": 0.6, "scattered": 0.35}
KERNEL_SECONDS = 2e-6
TURN_SECONDS = 0.8e-6
"""For each time that a program waits for memory in a loop."""
GPUS_PER_NODE = 8
NVLINK_BANDWIDTH = 360e9
NIC_BANDWIDTH = 45e9
LATENCY_SECONDS = 30e-6
HOP_SECONDS = 4e-6
CONTENTION = 0.15
"""A kernel is this much slower while NCCL runs beside it."""
HOST_SECONDS = {"view": 2e-6, "matmul": 15e-6, "triton": 40e-6, "call": 60e-6}
LAUNCH_SECONDS = 8e-6
SYNC_SECONDS = 10e-6
QUEUE_LENGTH = 1024


class Message(NamedTuple):
    """A call of NCCL."""

    name: str
    num_bytes: int
    peer: int


@dataclass(frozen=True, kw_only=True)
class PricedStep:
    """The time of a step, and what its trace says about the job."""

    facts: Mapping[str, Any]
    sites: Mapping[tuple[str, str], float]
    """(Category, line of code) -> seconds."""

    @property
    def seconds(self) -> float:
        """The time of the whole step."""
        return sum(self.sites.values())

    @property
    def tokens_per_second(self) -> float:
        """The speed of one GPU."""
        return float(self.facts["tokens"]) / self.seconds

    def shares(self) -> dict[str, float]:
        """Return each category's share of the step."""
        shares: dict[str, float] = defaultdict(float)
        for (category, _), seconds in self.sites.items():
            shares[category] += seconds / self.seconds
        return dict(shares)


def kernel_seconds(op: Mapping[str, Any]) -> tuple[str, float]:
    """Return the category of an operation and its time on the GPU."""
    moving = op["bytes"] / MEMORY_BANDWIDTH / ACCESS_SHARES.get(op["kind"], ACCESS_SHARES["dense"])
    category = "memory"
    computing = 0.0
    if op["kind"] == "matmul":
        category = "matmul"
        computing = _matmul_seconds(op)
    elif "flops" in op:
        category = "attention"
        rate = ATTENTION_FLOPS[op["kind"]] * op["keys"] / (op["keys"] + 300)
        computing = op["flops"] / rate / (SMALL_HEAD_SHARE if op["head"] <= 64 else 1)
    waiting = op.get("turns", 0) * TURN_SECONDS
    second_kernel = kernel_seconds(op["then"])[1] if "then" in op else 0.0
    return category, max(computing, moving, waiting) + second_kernel + KERNEL_SECONDS * op["launches"]


def _matmul_seconds(op: Mapping[str, Any]) -> float:
    batch, m, n, k = op["mnk"]
    waves = batch * math.ceil(m / 128) * math.ceil(n / 128) / NUM_MULTIPROCESSORS
    rate = FLOAT32_FLOPS
    if op["size"] <= 2:  # the data sheet has twice the peak for FP8
        rate = PEAK_FLOPS * 2 / op["size"] * MATMUL_SHARE * k / (k + 256)
        rate *= GROUPED_SHARE if "grouped" in op["name"] else 1
    return float(2 * batch * m * n * k / (rate * max(0.5, waves / math.ceil(waves))))


def _message_seconds(messages: Sequence[Message], ranks: Sequence[int]) -> float:
    """Return the time of one NCCL kernel; the traced rank is taken to be on the group's first node."""
    size = len(ranks)
    nodes = Counter(rank // GPUS_PER_NODE for rank in ranks)
    if messages[0].name in ("send", "recv"):
        links: dict[tuple[str, bool], float] = defaultdict(float)
        for name, num_bytes, peer in messages:
            is_near = ranks[peer] // GPUS_PER_NODE == ranks[0] // GPUS_PER_NODE and len(nodes) < size
            links[name, is_near] += num_bytes / (0.8 * NVLINK_BANDWIDTH if is_near else NIC_BANDWIDTH)
        return LATENCY_SECONDS + max(links.values())
    factors = {"allreduce": 2 * (size - 1) / size, "allgather": size - 1, "reducescatter": size - 1}
    sent = factors.get(messages[0].name, 1) * sum(message.num_bytes for message in messages)
    if len(nodes) == 1:
        return LATENCY_SECONDS + sent / NVLINK_BANDWIDTH
    rate = min(NVLINK_BANDWIDTH, NIC_BANDWIDTH * min(nodes.values()))
    return LATENCY_SECONDS + HOP_SECONDS * size + sent / rate


def _address(text: str) -> int:
    return 0 if text == "(nil)" else int(text, 16)


class _Replay:
    """The clocks of the host, of streams and of communicators; stream 0 computes."""

    def __init__(self) -> None:
        self.sites: dict[tuple[str, str], float] = defaultdict(float)
        self._host = 0.0
        self._nccl_until = 0.0
        self._clocks: dict[int | str, float] = defaultdict(float)
        self._events: dict[int, tuple[float, str]] = {}
        self._causes: dict[int, str] = {}
        self._queue: deque[float] = deque(maxlen=QUEUE_LENGTH)
        self._call: Mapping[str, Any] = {}
        self._messages: list[Message] = []
        self._channel = ("", 0)
        self._group_depth = 0
        self._site = "?"
        self._has_synced = False

    def read(self, line: str) -> None:
        word, _, rest = line.partition(" ")
        match word:
            case "op":
                self._operate(json.loads(rest))
            case "nccl":
                self._add_message(*rest.split())
            case "groupstart" | "groupend":
                self._group_depth += 1 if word == "groupstart" else -1
            case "record":
                event, stream = map(_address, rest.split())
                self._events[event] = self._clocks[stream], self._causes.get(stream, "?")
            case "wait":
                self._wait(*map(_address, rest.split()))
            case "streamsync" | "devicesync":
                self._sync(self._clocks[0])
            case "eventsync":
                self._sync(self._events.get(_address(rest), (0.0, ""))[0])
        if self._messages and not self._group_depth:
            self._communicate()

    def finish(self, bubble_share: float) -> None:
        seconds = max(self._host, self._clocks[0])
        self.sites["host", "end of the step"] += seconds - sum(self.sites.values())
        self.sites["bubble", "as plan simulates it"] = seconds * bubble_share / (1 - bubble_share)

    def _sync(self, until: float) -> None:
        self._host = max(self._host, until) + SYNC_SECONDS
        self._has_synced = True

    def _operate(self, op: Mapping[str, Any]) -> None:
        kind = "triton" if op["name"].startswith("triton") else op["kind"]
        self._host += HOST_SECONDS.get(kind, LAUNCH_SECONDS * op.get("launches", 1))
        self._site = op["site"]
        if kind == "call":
            self._call = op
        if "bytes" in op:
            self._launch(op)

    def _launch(self, op: Mapping[str, Any]) -> None:
        if len(self._queue) == QUEUE_LENGTH:
            self._host = max(self._host, self._queue[0])
        category, seconds = kernel_seconds(op)
        stream = op["stream"]
        start = max(self._host, self._clocks[stream])
        if not stream:
            cause = f"a sync before {self._site}" if self._has_synced else self._site
            self.sites["host", cause] += start - self._clocks[0]
        slower = CONTENTION * min(seconds, max(0.0, self._nccl_until - start))
        self.sites[category, self._site] += seconds
        self.sites["communication", "kernels slowed by NCCL"] += slower
        self._clocks[stream] = start + seconds + slower
        if stream:  # all streams share the memory's bandwidth
            self._clocks[0] += seconds + slower
        self._queue.append(self._clocks[stream])
        self._has_synced = False

    def _wait(self, event: int, stream: int) -> None:
        until, cause = self._events.get(event, (0.0, "?"))
        if until <= self._clocks[stream]:
            return
        if not stream:
            late = min(max(self._host, self._clocks[0]), until) - self._clocks[0]
            self.sites["host", self._site] += late
            self.sites["communication", cause] += until - self._clocks[0] - late
        self._clocks[stream] = until
        self._causes[stream] = cause

    def _add_message(self, name: str, communicator: str, num_bytes: str, peer: str, stream: str) -> None:
        if name not in ("send", "recv") or int(peer) != self._call["rank"]:  # a rank's own rows use no link
            self._messages.append(Message(name, int(num_bytes), int(peer)))
            self._channel = (communicator, _address(stream))

    def _communicate(self) -> None:
        communicator, stream = self._channel
        start = max(self._host, self._clocks[stream], self._clocks[communicator])
        done = start + _message_seconds(self._messages, self._call["ranks"])
        self._causes[stream] = f"{self._call['name']} of {len(self._call['ranks'])}, {self._call['site']}"
        if not stream:
            self.sites["communication", self._causes[0]] += done - self._clocks[0]
        self._clocks[stream] = self._clocks[communicator] = done
        self._nccl_until = max(self._nccl_until, done)
        self._messages = []


def price(path: Path, number: int = -1) -> PricedStep:
    """Return the time of a recording in a trace, by default of the last."""
    body, _, end = f"\n{path.read_text()}".split("\nbegin\n")[1:][number].partition("\nend ")
    facts = json.loads(end.partition("\n")[0])
    replay = _Replay()
    for line in body.splitlines():
        replay.read(line)
    replay.finish(facts.get("bubble", 0.0))
    return PricedStep(facts=facts, sites=replay.sites)
