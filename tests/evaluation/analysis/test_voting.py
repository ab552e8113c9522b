"""Tests of the voting job, in which a judge model compares pairs of answers in both orders."""

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from served import Handler, Server, serving
from trained import pieces_of

from tokenmill import storage
from tokenmill.errors import ConfigError, IdentityError, InputError
from tokenmill.evaluation.analysis import ratings, voting
from tokenmill.evaluation.analysis.voting import VotingConfig
from tokenmill.evaluation.results import DETAILS_VERSION
from tokenmill.inference.configs import EndpointConfig
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Sharding, Task


def task_of(folder: Path, attempt: str = "0", **inputs: tuple[Piece, ...]) -> Task:
    """An attempt at the one shard of a job."""
    job = Job(name="vote", entry="x.y", inputs=dict.fromkeys(inputs, ""), sharding=Sharding(mode="whole"))
    shard = Shard(index=0, inputs=inputs)
    return Task(job=job, shard=shard, num_shards=1, attempt=attempt, job_url=str(folder / "run"))


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serving() as found:
        yield found


def config(server: Server, **values: Any) -> VotingConfig:
    endpoint = EndpointConfig(
        base_url=server.url, model="judge", api="chat", num_connections=1, num_retries=0
    )
    return VotingConfig(**{"endpoint": endpoint, **values})


def details(folder: Path, model: str, *answers: str, digest: str = "") -> Path:
    """Details of a model that answered some problems."""
    header = {"kind": "header", "version": DETAILS_VERSION, "model": {"name": model, "step": None}}
    records = [
        {
            "kind": "answer",
            "task": "poems",
            "id": str(place),
            "digest": f"{digest}{place}",
            "prompt": f"Write poem {place}. ",
            "written": [answer],
        }
        for place, answer in enumerate(answers)
    ]
    path = folder / f"{model}.jsonl"
    path.write_bytes(b"".join(map(storage.dump_json, [header, *records, {"kind": "text", "task": "t"}])))
    return path


def judging(server: Server, judge: Callable[[str, str], str], num: int) -> None:
    """Let the server compare the two answers of its next ``num`` requests."""

    def answer(handler: Handler) -> None:
        asked = server.received[-1]
        text = asked["messages"][0]["content"] if "messages" in asked else asked["prompt"]
        shown = re.search(r"\[Answer 1\]\n(.*)\n\n\[Answer 2\]\n(.*?)(\n\nVerdict:)?$", text, re.DOTALL)
        assert shown, text
        reported = judge(shown[1], shown[2])
        choice = {"message": {"content": reported}} if "messages" in asked else {"text": reported}
        handler.answer(200, {"choices": [{**choice, "finish_reason": "stop"}]})

    server.faults = [answer] * num


def longer(one: str, other: str) -> str:
    return (
        "Mine, then.\n**Verdict: tie**"
        if len(one) == len(other)
        else f"Verdict: {1 + (len(other) > len(one))}"
    )


def read(task: Task, port: str) -> list[dict[str, Any]]:
    [path] = [output["path"] for output in task.outputs if output["name"].startswith(port)]
    return [json.loads(line) for line in (Path(task.job_url) / path).read_text().splitlines()]


def test_reasoning_is_removed_from_answers_before_the_judge_model_sees_them(
    tmp_path: Path, server: Server
) -> None:
    files = (details(tmp_path, "one", "<think>A secret.</think>a"), details(tmp_path, "other", "b"))
    task = task_of(tmp_path, details=pieces_of(*files))
    judging(server, longer, 2)
    voting.run(config(server), task)
    assert len(server.received) == 2
    assert "secret" not in json.dumps(server.received)


def test_pairs_refused_by_the_judge_count_as_unclear_up_to_max_refused_share(
    tmp_path: Path, server: Server
) -> None:
    pieces = pieces_of(details(tmp_path, "one", *"abcde"), details(tmp_path, "other", *"fghij"))

    def vote(attempt: str, **values: Any) -> Task:
        judging(server, longer, 10)
        server.faults[0] = lambda handler: handler.answer(400, {"error": "filtered"})
        task = task_of(tmp_path, attempt, details=pieces)
        voting.run(config(server, **values), task)
        return task

    with pytest.raises(InputError, match=r"(?s)refused too many requests.*400 filtered"):
        vote("0", max_refused_share=0.1)
    task = vote("1")
    assert [record["refusal"] for record in read(task, "unclear")] == ["400 filtered"]
    assert len(read(task, "votes")) == 4


def test_too_many_replies_without_a_verdict_fail_the_job(tmp_path: Path, server: Server) -> None:
    pieces = pieces_of(details(tmp_path, "one", *"ab"), details(tmp_path, "other", *"cd"))
    judging(server, lambda one, other: "Verdict: tie" if "a" in (one, other) else "Let me think", 4)
    with pytest.raises(InputError, match=r"(?s)1 of 2 pairs.*max_refused_share=1"):
        voting.run(config(server), task_of(tmp_path, details=pieces))


def test_voting_job_judges_all_model_pairs_and_its_votes_feed_the_ratings_job(
    tmp_path: Path, server: Server
) -> None:
    files = (
        details(tmp_path, "brief", "a", "b", "same"),
        details(tmp_path, "wordy", "a a a", "b b b", "same "),
        details(tmp_path, "fair", "c c", "d", "e e e e e"),
    )
    task = task_of(tmp_path, details=pieces_of(*files))
    judging(server, longer, 2 * (2 + 3 + 3))
    voting.run(config(server), task)
    assert not server.faults, "equal answers need no judge"
    votes = read(task, "votes")
    assert {(vote["first"], vote["second"], vote["id"]): vote["winner"] for vote in votes} == {
        ("brief", "wordy", "0"): "second",
        ("brief", "wordy", "1"): "second",
        ("brief", "wordy", "2"): "tie",
        ("brief", "fair", "0"): "second",
        ("brief", "fair", "1"): "tie",
        ("brief", "fair", "2"): "second",
        ("wordy", "fair", "0"): "first",
        ("wordy", "fair", "1"): "first",
        ("wordy", "fair", "2"): "second",
    }
    assert read(task, "unclear") == []
    path = tmp_path / "votes.jsonl"
    path.write_text("".join(json.dumps(vote) + "\n" for vote in votes))
    rating = task_of(tmp_path / "ratings", votes=pieces_of(path))
    ratings.run(ratings.RatingsConfig(), rating)
    [output] = rating.outputs
    found = json.loads((Path(rating.job_url) / output["path"]).read_text())
    assert found[-1]["model"] == "brief"


def test_judge_that_always_prefers_the_first_position_produces_ties(tmp_path: Path, server: Server) -> None:
    task = task_of(
        tmp_path, a=pieces_of(details(tmp_path, "m", "x")), b=pieces_of(details(tmp_path, "n", "y"))
    )
    judging(server, lambda *_: "Verdict: 1", 2)
    voting.run(config(server, models={"old": "a", "new": "b"}), task)
    [vote] = read(task, "votes")
    assert (vote["first"], vote["second"], vote["winner"]) == ("old", "new", "tie")
    assert vote["said"] == ["Verdict: 1"] * 2


def test_voting_works_with_a_completion_only_judge_model(tmp_path: Path, server: Server) -> None:
    task = task_of(tmp_path, details=pieces_of(details(tmp_path, "m", "x"), details(tmp_path, "n", "yy")))
    judging(server, lambda one, other: f" {1 + (len(other) > len(one))} of course", 2)
    endpoint = EndpointConfig(base_url=server.url, model="judge", num_connections=1)
    voting.run(VotingConfig(endpoint=endpoint), task)
    [vote] = read(task, "votes")
    assert vote["winner"] == "second"
    assert server.received[0]["stop"] == ["\n"]


def test_judge_reply_without_a_verdict_is_recorded_as_unclear_and_not_as_a_vote(
    tmp_path: Path, server: Server
) -> None:
    def shy(one: str, other: str) -> str:
        return "Hard to say." if "x" in (one, other) else longer(one, other)

    files = pieces_of(details(tmp_path, "m", "x", "zz"), details(tmp_path, "n", "yy", "z"))
    task = task_of(tmp_path, details=files)
    judging(server, shy, 4)
    voting.run(config(server, max_refused_share=1), task)
    assert [vote["id"] for vote in read(task, "votes")] == ["1"]
    assert [(vote["id"], vote["winner"], vote["said"][0]) for vote in read(task, "unclear")] == [
        ("0", None, "Hard to say.")
    ]
    judging(server, lambda *_: "Hard to say.", 4)
    with pytest.raises(InputError, match=r"gave no clear verdict(.|\n)*Hard to say"):
        voting.run(config(server, num_problems=1), task_of(tmp_path, "1", details=files))
    assert len(server.faults) == 2, "one problem, both orders"


@pytest.mark.not_quick
def test_retried_voting_job_does_not_request_saved_verdicts_again(tmp_path: Path, server: Server) -> None:
    texts = [f"{place} " * 3 for place in range(20)]
    files = pieces_of(details(tmp_path, "m", *texts), details(tmp_path, "n", *(text + "!" for text in texts)))
    judging(server, longer, 16)
    server.faults.append(lambda handler: handler.answer(402, {"error": {"message": "no more"}}))
    first = task_of(tmp_path, details=files)
    with pytest.raises(ConfigError, match="no more"):
        voting.run(config(server), first)
    judging(server, longer, 24)
    again = task_of(tmp_path, "1", details=files)
    voting.run(config(server), again)
    assert not server.faults
    assert [vote["winner"] for vote in read(again, "votes")] == ["second"] * 20


@pytest.mark.parametrize(
    ("others", "error", "message"),
    [
        ([], InputError, "at least two models"),
        (["other"], IdentityError, "has different prompts"),
    ],
)
def test_voting_rejects_incomparable_inputs_before_calling_the_judge(
    tmp_path: Path,
    server: Server,
    others: list[str],
    error: type[Exception],
    message: str,
) -> None:
    files: tuple[Piece, ...] = pieces_of(
        details(tmp_path, "m", "x"), *(details(tmp_path, name, "y", digest="other") for name in others)
    )
    with pytest.raises(error, match=message):
        voting.run(config(server), task_of(tmp_path, details=files))
    assert server.received == []
