"""Tests of attributing a failed gang attempt to a node or to the job, and of excluding nodes."""

import pytest
from stored_attempts import find_cause

from tokenmill.executors.nodes.blame import judge_attempt, lift_suspicion
from tokenmill.executors.nodes.exclusions import affordable, excluded_nodes
from tokenmill.executors.nodes.suspects import StepEnd
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding

PEER = {"outcome": "error", "class": "lost", "error": "GangError: a rank is gone"}
WAITED = {**PEER, "error_type": "GangError", "is_peer_loss": True, "has_timed_out": True}
KILLED = {"outcome": "running"}
BUG = {"outcome": "error", "class": "error", "error": "ValueError: bad"}
ECC = {"outcome": "error", "class": "hardware", "error": "RuntimeError: uncorrectable ECC error"}
HANG = {"outcome": "error", "class": "hang", "error": "HangError: the gang hangs", "hangs": [1]}
FULL = {"outcome": "error", "class": "disk", "error": "StorageError: full"}
MISTAKE = {"outcome": "error", "class": "mistake", "error": "ConfigError: bad"}
NODES = ("a", "b", "c")


def ranks(*outcomes, hosts=NODES, attempt="0a-s0r0", progress=()):
    common = {
        "shard": 0,
        "attempt": attempt,
        "launch": "0a",
        "world_size": len(outcomes),
        "progress": list(progress),
    }
    return [
        {**common, "rank": rank, "host": hosts[rank], "started": float(len(attempt)), **outcome}
        for rank, outcome in enumerate(outcomes)
        if outcome is not None
    ]


@pytest.mark.parametrize(
    ("outcomes", "end", "expected"),
    [
        ((KILLED, ECC, PEER), {}, ("hardware", ("b",), True)),
        ((KILLED, BUG, KILLED), {}, ("error", ("b",), False)),
        ((BUG, BUG, BUG), {}, ("error", (), False)),
        ((ECC, ECC, ECC), {}, ("hardware", (), True)),
        ((MISTAKE, PEER, PEER), {}, ("mistake", (), False)),
        ((HANG, KILLED, HANG), {}, ("hang", ("b",), False)),
        ((WAITED, KILLED, PEER), {}, ("hang", ("b",), False)),
        ((WAITED, {**KILLED, "exit": "Killed"}, PEER), {}, ("killed", ("b",), False)),
        ((PEER, WAITED, PEER), {}, ("hang", (), False)),
        ((PEER, KILLED, PEER), {}, ("killed", ("b",), False)),
        ((KILLED, KILLED, KILLED), {"first_nodes": ("c",)}, ("killed", ("c",), False)),
        ((KILLED, KILLED, KILLED), {}, ("killed", (), False)),
        ((PEER, KILLED, KILLED), {"first_nodes": ("a",), "failed_nodes": ("c",)}, ("node", ("c",), False)),
        ((PEER, None, PEER), {}, ("launch", ("b",), True)),
        ((None, None, None), {"first_nodes": ("b",)}, ("launch", ("b",), True)),
        ((BUG, None, None), {}, ("error", ("a",), False)),
        ((PEER, BUG, PEER), {"is_outage": True}, ("storage", (), False)),
        ((PEER, FULL, PEER), {}, ("disk", (), False)),
        ((PEER, KILLED, PEER), {"is_out_of_memory": True}, ("oom", (), False)),
        ((PEER, KILLED, PEER), {"is_interrupted": True}, ("lost", (), False)),
    ],
)
def test_gang_failure_cause_and_suspect_nodes_follow_from_the_rank_outcomes(outcomes, end, expected):
    cause = find_cause(ranks(*outcomes), StepEnd(nodes=NODES, **end))
    assert (cause.kind, cause.nodes, cause.is_certain) == expected


@pytest.fixture
def folder(tmp_path):
    job = Job(
        name="g",
        entry="gang_entries.faulty",
        layout="gang",
        sharding=Sharding(mode="whole"),
        resources=Resources(tasks=2),
    )
    recipe = Recipe(name="r", inputs={}, jobs=(job,))
    nodes = lay_out(recipe, str(tmp_path))
    write_run(recipe, str(tmp_path), nodes)
    return nodes["g"].folder


def fail(folder, outcome, host, progress=()):
    """Let the rank on a host fail; return why the job is given up, if it is."""
    attempt = f"0a-s0r0n{'1' * (len(folder.attempts()) // 2 + 1)}"
    for record in ranks(PEER, outcome, hosts=("good", host), attempt=attempt, progress=progress):
        folder.write_attempt(record)
    judge_attempt(folder, attempt, StepEnd())
    return folder.quarantine_reason(0)


def test_node_stays_suspect_across_a_resume_and_is_excluded_on_its_second_failure(folder):
    assert not fail(folder, BUG, "b")
    assert excluded_nodes(folder.run_url) == []
    folder.clear_quarantine()  # as resume does
    assert not fail(folder, KILLED, "b", progress=["step-000100"])
    assert excluded_nodes(folder.run_url) == ["b"]


def test_same_error_on_another_node_after_a_checkpoint_does_not_fail_the_job(folder):
    assert not fail(folder, BUG, "b")
    assert not fail(folder, BUG, "b")
    assert not fail(folder, BUG, "c", progress=["step-000100"])
    assert excluded_nodes(folder.run_url) == ["b"]


def test_same_fault_on_three_nodes_fails_the_job_and_lifts_the_node_exclusions(folder):
    assert not fail(folder, ECC, "b")
    assert not fail(folder, ECC, "c")
    assert excluded_nodes(folder.run_url) == ["b", "c"]
    assert fail(folder, ECC, "d") == "rank 1 of 2 on d: RuntimeError: uncorrectable ECC error"
    assert excluded_nodes(folder.run_url) == []


def test_full_disk_is_retried_up_to_max_lost_times_without_excluding_the_node(folder):
    reasons = [fail(folder, FULL, "b") for _ in range(Resources().max_lost)]
    assert reasons == [""] * (len(reasons) - 1) + ["rank 1 of 2 on b: StorageError: full"]
    assert excluded_nodes(folder.run_url) == []


def test_judging_a_failed_attempt_twice_does_not_count_it_twice(folder):
    fail(folder, HANG, "b")
    judge_attempt(folder, "0a-s0r0n1", StepEnd())
    assert excluded_nodes(folder.run_url) == []
    assert sorted(event.kind for event in read_events(folder.run_url).values()) == ["restart", "stall"]


@pytest.mark.parametrize(
    ("num_needed", "expected"), [(1, ["c", "a"]), (2, ["c", "a"]), (3, ["a"]), (4, []), (9, [])]
)
def test_oldest_excluded_nodes_are_readmitted_when_too_few_nodes_remain(num_needed, expected):
    assert affordable(["c", "elsewhere", "a"], nodes={"a", "b", "c", "d"}, num_needed=num_needed) == expected


@pytest.mark.parametrize("outcome", [BUG, ECC, KILLED])
def test_failure_on_most_nodes_blames_no_node(outcome):
    hosts = [f"n{number}" for number in range(64)]
    records = ranks(*[outcome] * 57, *[PEER] * 7, hosts=hosts)
    assert find_cause(records, StepEnd(nodes=tuple(hosts))).nodes == ()


def test_node_exclusion_is_lifted_when_all_ranks_raise_the_same_error(folder):
    fail(folder, BUG, "b")
    fail(folder, BUG, "b")
    for record in ranks(BUG, BUG, hosts=("good", "c"), attempt="0a-s0r0n999"):
        folder.write_attempt(record)
    judge_attempt(folder, "0a-s0r0n999", StepEnd())
    assert excluded_nodes(folder.run_url) == []


def test_io_errors_exclude_a_node_only_if_they_recur_without_progress(folder):
    eio = {"outcome": "error", "class": "storage", "error": "OSError: Input/output error"}
    fail(folder, eio, "b")
    fail(folder, eio, "b", progress=["step-000100"])
    fail(folder, KILLED, "b", progress=["step-000200"])
    fail(folder, eio, "b", progress=["step-000300"])
    assert excluded_nodes(folder.run_url) == []
    fail(folder, eio, "b", progress=["step-000300"])
    assert excluded_nodes(folder.run_url) == ["b"]


def test_node_whose_suspicion_was_lifted_is_not_excluded_on_its_next_failure(folder):
    fail(folder, KILLED, "b")
    lift_suspicion(folder, ["b"])
    fail(folder, KILLED, "b", progress=["step-000100"])
    assert excluded_nodes(folder.run_url) == []


def test_all_rank_records_are_read_only_for_attempts_since_the_last_checkpoint(folder):
    hosts = [f"n{rank // 8}" for rank in range(72)]  # ranks from 64 on are stored apart
    for attempt, progress in (("0a-s0r0", []), ("0a-s0r0n1", ["step-1"]), ("0a-s0r0n22", ["step-1"])):
        for record in ranks(*[PEER] * 71, BUG, hosts=hosts, attempt=attempt, progress=progress):
            folder.write_attempt(record)
    assert len(folder.recent_attempts()) == 1 + 2 * 72
    assert folder.quarantine_reason(0) == "rank 71 of 72 on n8: ValueError: bad"


def test_unavailable_nodes_do_not_count_as_replacements_for_excluded_nodes():
    nodes = {"a", "b", "c", "d"}
    assert affordable(["a", "b"], nodes=nodes, num_needed=2, unavailable={"a", "c"}) == ["a"]


@pytest.mark.parametrize("outcome", [BUG, KILLED])
@pytest.mark.parametrize(("has_spare", "suspects"), [(True, ("a",)), (False, ())])
def test_node_of_a_single_node_gang_is_suspected_only_if_a_spare_exists(outcome, has_spare, suspects):
    assert find_cause(ranks(PEER, outcome, hosts="aa"), StepEnd(has_spare=has_spare)).nodes == suspects
