"""The nodes that end a gang, found in the records of its ranks."""

from typing import Any

from tokenmill.compat.gang_hosts import bad_hosts_of_gang


def gang(attempt: str, *, bad: int, kind: str = "killed") -> list[dict[str, Any]]:
    """Return the records of an attempt of four ranks on two nodes that the rank ``bad`` ends."""
    lost = {"class": "lost", "outcome": "lost", "error": "GangError: lost contact with another rank"}
    cause = {"class": kind, "outcome": "error" if kind == "mistake" else "lost", "error": f"{kind}!"}
    return [
        {"attempt": attempt, "shard": 0, "rank": rank, "host": f"n{rank // 2}", "world_size": 4}
        | (cause if rank == bad else lost)
        for rank in range(4)
    ]


def test_a_node_that_ends_a_gang_twice_is_avoided() -> None:
    assert bad_hosts_of_gang(gang("a", bad=2)) == []
    assert bad_hosts_of_gang([*gang("a", bad=2), *gang("b", bad=0)]) == []
    assert bad_hosts_of_gang([*gang("a", bad=2), *gang("b", bad=3)]) == ["n1"]
    preempted = [*gang("a", bad=2, kind="preempted"), *gang("b", bad=2, kind="mistake")]
    assert bad_hosts_of_gang(preempted) == []


def test_no_node_is_avoided_if_all_ended_without_a_word() -> None:
    silent = [record | {"error": "ended unexpectedly"} for name in "abc" for record in gang(name, bad=2)]
    assert bad_hosts_of_gang(silent) == []
    one_node = [record | {"host": "n0"} for name in "abc" for record in gang(name, bad=2)]
    assert bad_hosts_of_gang(one_node) == []


def test_a_node_that_hangs_is_avoided_as_the_watch_says() -> None:
    hang = {"class": "hang", "outcome": "error", "error": "HangError: the gang hangs", "hangs": [1]}
    assert bad_hosts_of_gang([record | hang for name in "ab" for record in gang(name, bad=0)]) == ["n0"]
