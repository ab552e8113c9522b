"""Failures are classified, and may quarantine a shard, raise its resources or exclude a node."""

import errno
from typing import Any

import pytest
from stored_attempts import quarantine_reason

from tokenmill.errors import (
    GangError,
    HangError,
    IdentityError,
    InputError,
    NodeError,
    StartError,
    StorageError,
    WorldError,
)
from tokenmill.run_folder.evidence.failures import (
    CLASSES,
    LOST,
    STATES,
    bad_hosts,
    death_class,
    error_class,
    grow_resources,
    memory_cap,
    state_class,
)
from tokenmill.run_folder.jobs.job import Resources

GB = 1_000_000_000
INTENT = {"memory_bytes": 2 * GB, "time_seconds": 100}


def wrapped(number: int) -> StorageError:
    error = StorageError("could not write a file")
    error.__cause__ = OSError(number, "x")
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (MemoryError(), "oom"),
        (InputError("x"), "mistake"),
        (IdentityError("x"), "mistake"),
        (OSError(errno.ENOSPC, "x"), "disk"),
        (wrapped(errno.EDQUOT), "disk"),
        (wrapped(errno.EIO), "storage"),
        (wrapped(errno.ESTALE), "storage"),
        (wrapped(errno.EACCES), "error"),
        (NodeError("x"), "hardware"),
        (RuntimeError("CUDA error: uncorrectable ECC error encountered"), "hardware"),
        (RuntimeError("CUDA error: an illegal memory access was encountered"), "error"),
        (ValueError("x"), "error"),
        (GangError("a rank is gone"), "lost"),
        (WorldError("x"), "mistake"),
        (HangError("x"), "hang"),
        (StartError("x"), "launch"),
    ],
)
def test_exceptions_map_to_failure_classes(error: Exception, expected: str) -> None:
    assert error_class(error) == expected


@pytest.mark.parametrize(
    ("state", "exit_code", "expected"),
    [
        ("NODE_FAIL", "0:0", "node"),  # seen: a lost node with exit code 0
        ("FAILED", "0:53", "launch"),
        ("FAILED", "0:9", "killed"),
        ("FAILED", "137:0", "killed"),
        ("CANCELLED by 1000", "0:0", "cancelled"),
        ("CANCELLED+", "0:0", "cancelled"),
        ("OUT_OF_MEMORY", "0:125", "oom"),
        ("COMPLETED", "0:0", ""),
        ("FAILED", "1:0", ""),
        ("", "", ""),
    ],
)
def test_slurm_states_and_exit_codes_map_to_failure_classes(
    state: str, exit_code: str, expected: str
) -> None:
    assert state_class(state, exit_code) == expected


def beat(**values: Any) -> dict[str, Any]:
    return {"shard": 3, "seconds": 10.0, "uptime_seconds": 20.0, "rss_bytes": GB} | values


@pytest.mark.parametrize(
    ("last", "reported", "expected"),
    [
        (None, "", "lost"),
        (None, "node", "node"),
        (beat(), "killed", "killed"),
        (beat(rss_bytes=1_950_000_000), "killed", "oom"),  # without cgroups SLURM says no more than signal 9
        (beat(), "oom", "oom"),
        (beat(seconds=90.0, uptime_seconds=99.0), "timeout", "timeout"),
        (beat(seconds=10.0, uptime_seconds=99.0), "timeout", "cut"),
        (beat(seconds=95.0, uptime_seconds=100.0), "", "timeout"),
        (beat(seconds=5.0, uptime_seconds=101.0), "", "cut"),
        (beat(shard=2, seconds=95.0, uptime_seconds=101.0), "", "cut"),
        (None, "timeout", "timeout"),
    ],
)
def test_task_that_died_without_error_record_gets_expected_failure_class(
    last: dict[str, Any] | None, reported: str, expected: str
) -> None:
    assert death_class({"shard": 3}, last, reported, INTENT) == expected


def test_every_failure_class_for_slurm_states_and_lost_tasks_is_defined() -> None:
    assert set(STATES.values()) <= set(CLASSES)
    assert set(LOST) <= set(CLASSES)


def failed(attempt: str, kind: str, **values: Any) -> dict[str, Any]:
    outcome = "error" if kind in ("mistake", "error", "disk") else "lost"
    return {"attempt": attempt, "class": kind, "outcome": outcome, "error": f"{kind}!", "shard": 0} | values


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([], ""),
        ([failed("a", "error")], ""),
        ([failed("a", "error"), failed("a", "error")], ""),  # two ranks of one attempt
        ([failed("a", "error"), failed("b", "disk")], "disk!"),
        ([failed("a", "mistake")], "mistake!"),
        ([failed("a", "error") | {"outcome": "forgiven"}, failed("b", "error")], ""),
        ([failed(name, "node") for name in "abc"], ""),
        ([failed(name, "node") for name in "abcd"], "ended 4 times"),
        ([failed(name, "cut") for name in "abcdefgh"], ""),
        ([failed(str(at), "cut") for at in range(16)], "early 16 times"),
        ([failed(name, "cut", world_size=2) for name in "abcd"], "early 4 times"),
        ([failed(str(at), "cut", world_size=2, started=at, progress=[str(at)]) for at in range(4)], ""),
        ([failed("a", "oom", memory_bytes=2 * GB)], ""),
        ([failed("a", "oom", memory_bytes=8 * GB)], "out of memory with 8.0 GB"),
        ([failed("a", "timeout", time_seconds=400)], "did not finish within 400 s"),
        ([failed("a", "timeout", time_seconds=150)], ""),
        ([failed(name, "error", started=at, progress=["step-1"]) for at, name in enumerate("ab")], "error!"),
        ([failed(name, "error", started=at, progress=[f"step-{at}"]) for at, name in enumerate("abc")], ""),
    ],
)
def test_shard_is_quarantined_according_to_failure_class_and_retry_limits(
    records: list[dict[str, Any]], expected: str
) -> None:
    resources = Resources(memory_bytes=2 * GB, time_seconds=100, max_attempts=2, max_lost=4)
    found = quarantine_reason(records, resources)
    assert expected in found if expected else found == ""


def test_memory_and_time_grow_after_oom_and_timeout_with_memory_capped() -> None:
    resources = Resources(memory_bytes=2 * GB, time_seconds=100)
    assert grow_resources(resources, [failed("a", "node")]) == resources
    more = grow_resources(
        resources, [failed("a", "oom", memory_bytes=2 * GB), failed("b", "timeout", time_seconds=150)]
    )
    assert (more.memory_bytes, more.time_seconds) == (3 * GB, 225)
    assert grow_resources(resources, [failed("a", "oom", memory_bytes=7 * GB)]).memory_bytes == memory_cap(
        resources
    )
    assert (
        grow_resources(Resources(memory_bytes=2 * GB, max_memory_bytes=GB), [failed("a", "oom")]).memory_bytes
        == 2 * GB
    )


def test_failing_node_is_excluded_only_if_other_nodes_succeed() -> None:
    bad = [failed(str(shard), "error", shard=shard, host="n1") for shard in range(3)]
    good = {"outcome": "done", "host": "n2", "shard": 9}
    assert bad_hosts(bad) == []
    assert bad_hosts([*bad, good]) == ["n1"]
    assert bad_hosts([*bad[:2], good]) == []
    assert bad_hosts([*bad, good, good | {"host": "n1"}]) == []
    assert bad_hosts([*(record | {"class": "mistake"} for record in bad), good]) == []


LOST_CONTACT = "GangError: lost contact with another rank"


def gang(attempt: str, *, bad: int, kind: str = "killed", **values: Any) -> list[dict[str, Any]]:
    """Records of an attempt of four ranks on two nodes that one rank ends."""
    ranks: list[dict[str, Any]] = [
        {"rank": rank, "host": f"n{rank // 2}", "world_size": 4} for rank in range(4)
    ]
    return [
        failed(attempt, kind if rank["rank"] == bad else "lost", **rank)
        | {"error": f"{kind}!" if rank["rank"] == bad else LOST_CONTACT}
        | values
        for rank in ranks
    ]


def test_hanging_multi_rank_job_is_quarantined_with_the_hang_error() -> None:
    error = "HangError: the gang hangs: rank 1 of 4 is at fault"
    records = [
        record | {"class": "hang", "outcome": "error", "error": error, "hangs": [1]}
        for name in "ab"
        for record in gang(name, bad=0)
    ]
    assert quarantine_reason(records, Resources()) == error


def test_quarantine_reason_of_multi_rank_job_names_the_failing_rank() -> None:
    wrong = gang("a", bad=3, kind="mistake")
    assert quarantine_reason(wrong, Resources()) == "rank 3 of 4 on n1: mistake!"
    named = [record | {"error": "TrainingError: no number\n  where: step 3, rank 2"} for record in wrong]
    assert quarantine_reason(named, Resources()) == named[0]["error"]
    lost = [record for name in "abc" for record in gang(name, bad=2)]
    assert quarantine_reason(lost, Resources(max_lost=4)) == "", "each attempt counts once"
    assert "ended once before the shard was done (once killed" in quarantine_reason(
        lost[:4], Resources(max_lost=1)
    )
    assert "(3 times killed, rank 2 on n1 ended first 3 times)" in quarantine_reason(
        lost, Resources(max_lost=3)
    )
    own = [record for name in "ab" for record in gang(name, bad=2, kind="error")]
    assert quarantine_reason(own[:4], Resources(max_lost=1)) == ""
    assert quarantine_reason(own, Resources(max_lost=1)) == "rank 2 of 4 on n1: error!"
