"""Collectives on real processes over gloo."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from collective_programs import count_sent_bytes, messages, moves, ring, scatter_inputs, scatter_together
from parallel_programs import axis_sums, lost_peer, reduces
from tools.lib.ranks import pool, succeeded

from tokenmill.base.system import LOOPBACK_INTERFACE
from tokenmill.errors import GangError
from tokenmill.parallel.collectives import (
    Store,
    World,
    _as_gang_error,
    all_gather,
    all_reduce,
    all_to_all,
    alone,
    broadcast,
    gather_objects,
    reduce_scatter,
    start_exchange,
)
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.evidence.records import AttemptFailure

CPU = torch.device("cpu")
WORLD_SIZES = [2, pytest.param(3, marks=pytest.mark.slow), pytest.param(4, marks=pytest.mark.slow)]


def test_all_reduce_broadcast_and_gather_objects_agree_on_two_ranks() -> None:
    results = succeeded(pool(2).run(reduces))
    assert results[0] == results[1]
    assert results[0] == {
        "sum": [3.0, -1.0],
        "max": [2.0, 0.0],
        "min": [1.0, -1.0],
        "from_last": [2.0, -1.0],
        "objects": [{"rank": 0}, {"rank": 1}],
    }


@pytest.mark.slow
def test_process_groups_on_four_ranks_contain_the_peers_along_each_mesh_axis() -> None:
    mesh = Mesh(dp=2, tp=2, ep=2)
    results = succeeded(pool(4).run(axis_sums, mesh=mesh))
    for rank, sums in enumerate(results):
        for axes in ("tp", "dp", "dp+cp", "pp", "dp+tp"):
            assert sums[axes] == sum(mesh.peers(rank, axes.split("+"))), (rank, axes)
        assert sums["ep"] == sum(mesh.peers(rank, ("dp", "cp")))


def test_failure_of_one_rank_raises_a_lost_contact_error_on_its_peer() -> None:
    results = pool(2).run(lost_peer)
    assert isinstance(results[1], ValueError)
    assert isinstance(results[0], GangError)
    assert "lost contact with the other ranks" in str(results[0])
    assert "rank 0" in str(results[0])


def test_gloo_timeout_is_recorded_as_a_timed_out_attempt(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK_INTERFACE)
    store = torch.distributed.HashStore()
    with ThreadPoolExecutor(2) as threads:
        groups = list(threads.map(lambda rank: torch.distributed.ProcessGroupGloo(store, rank, 2), range(2)))
    options = torch.distributed.AllreduceOptions()
    options.timeout = timedelta(milliseconds=50)
    with pytest.raises(GangError) as caught, _as_gang_error("rank 0"):
        groups[0].allreduce([torch.ones(1)], options).wait()  # the other rank never joins
    assert AttemptFailure.from_error(caught.value).has_timed_out


def test_collectives_on_a_single_rank_work_without_a_store_or_connection() -> None:
    group = alone(CPU)
    assert all_reduce(torch.tensor([2.0]), group).tolist() == [2.0]
    assert broadcast(torch.tensor([2.0]), group).tolist() == [2.0]
    assert gather_objects("x", group) == ["x"]
    with World(rank=0, mesh=Mesh(), device=CPU, store=None, timeout_seconds=1) as world:
        assert world.group(("dp", "cp")) == group


@pytest.mark.not_quick
def test_rendezvous_timeout_names_the_missing_rank() -> None:
    store = Store(host="127.0.0.1", port=0, world_size=3, is_server=True, timeout_seconds=5)
    other = Store(host="127.0.0.1", port=store.port, world_size=3, is_server=False, timeout_seconds=5)
    errors: list[GangError] = []

    def arrive() -> None:
        try:
            other.meet(2, 3, timeout_seconds=0.3)
        except GangError as error:
            errors.append(error)

    thread = threading.Thread(target=arrive)
    thread.start()
    with pytest.raises(GangError, match=r"not all ranks reached(.|\n)*missing: rank 1\n"):
        store.meet(0, 3, timeout_seconds=0.3)
    thread.join()
    assert "missing: rank 1" in str(errors[0])


@pytest.mark.not_quick
def test_unreachable_rendezvous_store_raises_an_error_with_its_address() -> None:
    store = Store(host="127.0.0.1", port=0, world_size=2, is_server=True, timeout_seconds=5)
    port = store.port
    del store
    with pytest.raises(GangError, match=rf"lost contact(.|\n)*127\.0\.0\.1:{port}"):
        Store(host="127.0.0.1", port=port, world_size=2, is_server=False, timeout_seconds=0.2)


def test_all_gather_reduce_scatter_and_all_to_all_handle_even_and_uneven_sizes() -> None:
    first, second = succeeded(pool(2).run(moves))
    for result in (first, second):
        assert result["gather"] == [0.0, 1.0, 2.0, 3.0, 0.0, 2.0, 4.0, 6.0]
        assert result["uneven_gather"] == [1.0, 1.0, 1.0, 2.0]
        assert result["empty_gather"] == [1.0, 1.0]
    assert (first["scatter"], second["scatter"]) == ([0.0, 3.0], [6.0, 9.0])
    assert (first["uneven_scatter"], second["uneven_scatter"]) == ([0.0, 3.0, 6.0], [9.0])
    assert (first["all_to_all"], second["all_to_all"]) == ([0.0, 1.0, 0.0, 2.0], [2.0, 3.0, 4.0, 6.0])
    assert (first["uneven_all_to_all"], second["uneven_all_to_all"]) == ([0.0, 1.0], [2.0, 10.0])


@pytest.mark.parametrize("world_size", WORLD_SIZES)
def test_reduce_scatter_adds_in_rank_order_and_rounds_once(world_size: int) -> None:
    dtypes = (torch.float64, torch.float32, torch.bfloat16, torch.float16)
    all_sizes = ([3] * world_size, [4, 0, 1, 2][:world_size])
    cases = [(sizes, dtype) for sizes in all_sizes for dtype in dtypes]
    results = succeeded(pool(world_size).run(scatter_together, cases))
    for number, (sizes, dtype) in enumerate(cases):
        total = torch.zeros((), dtype=torch.promote_types(dtype, torch.float32))
        for rank in range(world_size):
            total = total + scatter_inputs(rank, sizes, dtype).to(total.dtype)
        assert torch.equal(torch.cat([outputs[number] for outputs in results]), 2 * total.to(dtype))


@pytest.mark.skipif(not Path("/proc/self/io").exists(), reason="only Linux counts a process's written bytes")
@pytest.mark.parametrize("world_size", WORLD_SIZES)
def test_reduce_scatter_and_gather_send_one_part_for_each_other_rank(world_size: int) -> None:
    part_bytes = 1 << 20
    necessary = pytest.approx((world_size - 1) * part_bytes, rel=0.02)  # messages have headers
    for sent in succeeded(pool(world_size).run(count_sent_bytes, part_bytes)):
        assert sent == {"reduce_scatter": necessary, "gather": necessary}


def test_point_to_point_messages_are_matched_by_tag() -> None:
    assert succeeded(pool(2).run(messages)) == [[0.0, 1.0, 2.0]] * 2


def test_ring_exchange_delivers_each_ranks_tensors_to_its_neighbor() -> None:
    assert succeeded(pool(2).run(ring)) == [[10.0, 11.0, 5.0], [0.0, 1.0, 5.0]]


def test_gather_scatter_and_exchange_on_a_single_rank_return_the_same_values() -> None:
    group, value = alone(CPU), torch.tensor([1.0, 2.0])
    assert all_gather(value, group, sizes=[2]).tolist() == [1.0, 2.0]
    assert reduce_scatter(value, group, sizes=[2]).tolist() == [1.0, 2.0]
    assert all_to_all(value, group, sent=[2], received=[2]).tolist() == [1.0, 2.0]
    came = torch.zeros(2)
    start_exchange([value], [came], group, to=0, source=0).wait()
    assert came.tolist() == [1.0, 2.0]
