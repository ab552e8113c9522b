"""Decisions about failed attempts depend neither on error wording nor on the clocks of nodes."""

import itertools
from dataclasses import replace

import pytest
from stored_attempts import quarantine_reason

from tokenmill import storage
from tokenmill.errors import ConfigError, DivergenceError, GangError, NodeError, StartError
from tokenmill.executors.attempt import TaskPosition, new_record, shard_of
from tokenmill.executors.control.postmortem import classify_losses, next_step
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.executors.nodes.judge import reach_verdict
from tokenmill.executors.nodes.suspects import StepEnd
from tokenmill.run_folder.evidence.failures import at_fault, error_class
from tokenmill.run_folder.evidence.records import AttemptFailure, read_records
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding

WORDINGS = ["", "ein Rang fehlt", "GangError: gone", "DivergenceError: x\n  where: rank 0\n  fix: --set a=1"]


def ending(error):
    return {"outcome": "error", "class": error_class(error), **AttemptFailure.from_error(error).to_json()}


@pytest.fixture
def folder(tmp_path):
    resources = Resources(max_attempts=2)
    job = Job(
        name="g",
        entry="gang_entries.faulty",
        layout="gang",
        sharding=Sharding(mode="whole"),
        resources=resources,
    )
    recipe = Recipe(name="r", inputs={}, jobs=(job,))
    nodes = lay_out(recipe, str(tmp_path))
    write_run(recipe, str(tmp_path), nodes)
    return nodes["g"].folder


@pytest.mark.parametrize(
    ("culprit", "kind", "excluded"),
    [
        (ending(ValueError("bad")), "error", ()),
        (ending(NodeError("bad")), "hardware", ("b",)),
        ({"outcome": "lost", "class": "killed", **AttemptFailure(message="").to_json()}, "killed", ()),
    ],
)
def test_blame_for_multi_rank_failure_does_not_depend_on_error_wording(culprit, kind, excluded):
    endings = [ending(GangError("gone")), culprit, ending(StartError("stopped"))]
    for wordings in itertools.product(WORDINGS, repeat=3):
        stored = [
            {
                "attempt": "0a-s0r0",
                "rank": rank,
                "world_size": 3,
                "host": host,
                **endings[rank],
                "error": wordings[rank],
            }
            for rank, host in enumerate("abc")
        ]
        verdict = reach_verdict(
            "0a-s0r0", read_records(stored), StepEnd(), [], on_cluster=True, now=0
        ).verdict
        assert (verdict.kind, verdict.suspects, verdict.excluded) == (kind, ("b",), excluded)
        assert at_fault(stored) == [stored[1]]


@pytest.mark.parametrize("wording", WORDINGS)
@pytest.mark.parametrize("error", [ValueError("x"), DivergenceError("x", fix="--set rate=1")])
def test_quarantined_shard_keeps_error_type_and_advice_for_any_error_wording(folder, wording, error):
    folder.quarantine(0, replace(AttemptFailure.from_error(error), message=wording))
    assert folder.quarantined() == {0: wording}
    assert folder.final_failures()[0].error_type == type(error).__name__
    assert "tokenmill resume run (if a fix above has a --set" in next_step({"g": folder}, [], [], "run")


@pytest.mark.parametrize(
    "error",
    [
        ValueError("two\n  lines"),
        GangError("gone"),
        StartError("stopped"),
        ConfigError("bad", where="a.yaml", expected="1", got="2", fix="--set a=1"),
        DivergenceError("not finite", where="step 3, rank 2", names_rank=True),
    ],
)
def test_failure_record_in_old_format_parses_to_same_attempt_failure(error):
    assert AttemptFailure.from_json(
        {"error": f"{type(error).__name__}: {error}"}
    ) == AttemptFailure.from_error(error)


def test_failure_record_contains_no_part_of_a_multiline_secret():
    secret = "s3cret\n" * 100
    failure = AttemptFailure.from_error(ValueError(secret), lambda text: text.replace(secret, "***"))
    assert "s3cret" not in str(failure.to_json())


def fail_thrice(folder, places, checkpoints, clocks, num_old):
    """Return whether the job is given up after each failure; the first records are of an earlier release."""
    given_up = []
    for index, place in enumerate(places):
        record = new_record(folder, shard_of(folder, folder.job), place)
        record |= {"started": clocks[index], "progress": [f"step-{checkpoints[index]:06d}"]}
        if index < num_old:
            del record["sequence"]
        folder.write_attempt(record | {"outcome": "error", "class": "error", "error": "ValueError: bad"})
        given_up.append(bool(folder.quarantine_reason(0)))
    return given_up


@pytest.mark.parametrize("num_old", [0, 2, 3])
@pytest.mark.parametrize("key", ["launch", "segment", "restart", "step"])
def test_retry_limit_does_not_depend_on_node_clocks(folder, key, num_old):
    values = ["cc", "bb", "aa"] if key == "launch" else [9, 10, 11]
    places = [TaskPosition(**{"launch": "aa", key: value}) for value in values]
    for token in dict.fromkeys(place.launch for place in places):
        record_intent(Launch(token=token, folder=folder, num_tasks=1), "processes")
    # The progress falls, as after a damaged checkpoint, so it cannot order the attempts either.
    for clocks in itertools.permutations([0.0, 3600.0, 7200.0]):
        for name in storage.list_names(folder.at("attempts")):
            storage.remove(folder.at("attempts", name))
        assert fail_thrice(folder, places, [20, 10, 10], clocks, num_old) == [False, False, True]
    classify_losses(folder, "aa", {})
    assert folder.quarantined() == {0: "ValueError: bad"}


@pytest.mark.parametrize("num_old", [0, 3])
def test_retry_limit_ignores_node_clocks_even_without_launch_records(folder, num_old):
    places = [TaskPosition(launch="cc", step=5), TaskPosition(launch="bb"), TaskPosition(launch="aa")]
    assert fail_thrice(folder, places, [10, 20, 20], [3600.0, 1.0, 2.0], num_old) == [False, False, True]
    for records in itertools.permutations(folder.attempts()):
        assert quarantine_reason(records, folder.job.resources) == "ValueError: bad"


def test_exception_notes_appear_in_failure_message_but_not_in_summary():
    error = RuntimeError("illegal access")
    error.add_note("try plain mode, secret")
    failure = AttemptFailure.from_error(error, lambda text: text.replace("secret", "***"))
    assert failure.message == "RuntimeError: illegal access\ntry plain mode, ***"
    assert failure.error_summary == "RuntimeError: illegal access"
