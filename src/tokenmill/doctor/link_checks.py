"""Check the communication between ranks: each collective, and the links between pairs of ranks.

``doctor.rank`` runs these checks in a gang of more than one rank. They verify the results and measure the
bandwidth.

A bandwidth is the bytes per second that one rank sends, which nccl-tests calls "bus bandwidth". For n bytes
over g ranks, a rank sends n (g - 1) / g in all-gather, reduce-scatter and all-to-all, twice that in
all-reduce, and n in a broadcast.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from tokenmill.doctor.journal import CheckJournal, CheckResult, error_of
from tokenmill.doctor.pairs import network_partners, node_partners, ranks_by_node
from tokenmill.doctor.timing import best_seconds
from tokenmill.parallel import collectives
from tokenmill.parallel.collectives import Group, World

_NUM_VALUES = {"cuda": 1 << 26, "cpu": 1 << 19}
"""Number of float32 values in a message, enough to reach the full bandwidth of NCCL or gloo."""
_REPEATS = 8


def _deviation(actual: Tensor, expected: Tensor) -> CheckResult:
    """Compare two tensors with zero tolerance, since small integers add up exactly in float32."""
    return {"error": error_of(float((actual - expected).abs().max())), "tolerance": 0.0}


class _CollectiveCase(NamedTuple):
    """The test case of one collective operation."""

    call: Callable[[Tensor], Tensor]
    expected: Tensor
    """The expected result, with one value per row."""
    traffic_factor: float
    """The bytes that a rank sends, as a multiple of the input's size."""


def _build_cases(group: Group) -> dict[str, _CollectiveCase]:
    """Return the test case of each collective, by name.

    The input has one row per rank, and each row is filled with the sender's rank plus the row index.
    """
    size = group.size
    rank = group.rank
    row_indices = torch.arange(size, dtype=torch.float32, device=group.device)[:, None]
    sum_of_ranks = size * (size - 1) / 2
    sent_share = (size - 1) / size  # a rank sends nothing to itself
    return {
        "all-reduce": _CollectiveCase(
            lambda data: collectives.all_reduce(data, group),
            sum_of_ranks + size * row_indices,
            2 * sent_share,
        ),
        "all-gather": _CollectiveCase(
            lambda data: collectives.all_gather(data[:1], group), row_indices, sent_share
        ),
        "reduce-scatter": _CollectiveCase(
            lambda data: collectives.reduce_scatter(data, group),
            sum_of_ranks + size * row_indices[rank],
            sent_share,
        ),
        "all-to-all": _CollectiveCase(
            lambda data: collectives.all_to_all(data, group), row_indices + rank, sent_share
        ),
        "broadcast": _CollectiveCase(lambda data: collectives.broadcast(data, group), row_indices, 1.0),
    }


def _check_group(journal: CheckJournal, scope: str, group: Group) -> None:
    """Verify and time each collective on ``group``. ``scope`` describes the group in the checks' names."""
    device = group.device
    row_indices = torch.arange(group.size, dtype=torch.float32, device=device)[:, None]
    width = _NUM_VALUES[device.type] // group.size
    for name, (collective, expected, traffic_factor) in _build_cases(group).items():
        with journal.check(f"collective/{name}, {scope}", is_fatal=True) as result:
            data = (row_indices + group.rank).repeat(1, width)
            result.update(_deviation(collective(data), expected))
            seconds = best_seconds(lambda: collective(data), device, repeats=_REPEATS)  # noqa: B023 - called here
            result["bandwidth"] = traffic_factor * data.nbytes / seconds


def check_collectives(journal: CheckJournal, world: World, nodes: Sequence[str]) -> None:
    """Check the collectives within each node and then across all ranks, and measure the latency.

    ``nodes`` holds the node name of each rank. The checks within nodes run only if there are several nodes,
    each with several ranks.
    """
    everyone = world.everyone
    node_ranks = ranks_by_node(nodes)
    if len(node_ranks) > 1 and min(map(len, node_ranks)) > 1:
        with journal.check("connect/within nodes", is_fatal=True):
            node_group = world.pick(node_ranks)
        _check_group(journal, "within a node", node_group)
    _check_group(journal, "all ranks", everyone)
    with journal.check("latency/all-reduce", is_fatal=True) as result:
        zero = torch.zeros(1, device=world.device)
        result["seconds"] = best_seconds(
            lambda: collectives.all_reduce(zero, everyone), world.device, repeats=4 * _REPEATS
        )


def _exchange(group: Group, partner: int) -> CheckResult:
    """Swap a large message with ``partner``, and return the bandwidth and the deviation of the data."""
    sent = torch.full((_NUM_VALUES[group.device.type],), float(group.rank), device=group.device)
    received = torch.full_like(sent, -1.0)

    def exchange() -> None:
        collectives.start_exchange([sent], [received], group, to=partner, source=partner).wait()

    bandwidth = sent.nbytes / best_seconds(exchange, group.device, repeats=_REPEATS)
    return {"bandwidth": bandwidth, "partner": partner} | _deviation(received, sent.new_tensor(partner))


def check_pairs(journal: CheckJournal, world: World, nodes: Sequence[str]) -> None:
    """Measure this rank's links to a few partners on its own node and a few on other nodes."""
    for link, partners in (("node link", node_partners), ("network link", network_partners)):
        for partner in partners(nodes, world.rank):
            # Every rank joins the barrier of every round, even if it has no partner in that round.
            collectives.barrier(world.everyone)
            if partner is None:
                continue
            with journal.check(f"{link}/with rank {partner}", is_fatal=True) as result:
                result.update(_exchange(world.everyone, partner))
