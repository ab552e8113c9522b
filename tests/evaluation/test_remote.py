"""Tests of evaluating a model through an API endpoint: results, retries, and secrecy of the API key."""

import functools
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from served import Dialect, Handler, PlayedModel, Server, completion, serving
from trained import TrainedModel, pieces_of

from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation import remote
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.runner import run
from tokenmill.inference.configs import EndpointConfig, EngineConfig
from tokenmill.inference.engine import load_engine
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.tokens.files import load_tokenizer

KEY = "sk-0123456789abcdef"
ENGINE = EngineConfig(dtype="float64")
WORDS = ["the cat", " sat", " on the mat,", " the dog", " why?", " because!", " 12", "\nAnswer:"]


@pytest.fixture(scope="module")
def served_model(trained_model: TrainedModel) -> PlayedModel:
    """The trained model, as a server uses it."""
    tokenizer = load_tokenizer(trained_model.tokenizer)
    engine = load_engine(trained_model.checkpoint, ENGINE)

    @functools.cache
    def logprobs_after(ids: tuple[int, ...]) -> list[float]:
        with torch.no_grad():
            logits_v = engine.model.logits(engine.model(torch.tensor([ids or (tokenizer.end_id,)])))[0, -1]
        return list(logits_v.log_softmax(-1).tolist())

    vocabulary = [tokenizer.decode([id]).encode() for id in range(tokenizer.vocab_size)]
    return PlayedModel(vocabulary, tokenizer.encode, lambda ids: logprobs_after(tuple(ids)))


@pytest.fixture
def server(served_model: PlayedModel, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("MODEL_KEY", KEY)
    torch.set_num_threads(1)
    with serving() as found:
        found.dialect = Dialect(model=served_model)
        yield found


def asked_of(server: Server, **values: Any) -> EvaluateConfig:
    endpoint = {"base_url": server.url, "model": "small", "num_connections": 2, "key_variable": "MODEL_KEY"}
    return EvaluateConfig(engine=ENGINE, endpoint=EndpointConfig(**{**endpoint, **values}))


def questions(folder: Path) -> tuple[Piece, ...]:
    """Items of all kinds, and problems."""
    several = [
        {
            "id": f"i{n}",
            "task": "animals",
            "query": "".join(WORDS[n % 3 : n + 1]) + " " * (n % 2),
            "prefix": "Question: " if n % 2 else "",
            "choices": [word.lstrip() if n % 2 else word for word in WORDS[1 : 3 + n % 3]],
            "gold": n % 2,
            "bare_query": "Answer:",
        }
        for n in range(6)
    ]
    gap = {"id": "gap", "task": "gaps", "query": "the ", "choices": ["cat sat", "dog sat"], "gold": 0}
    several.append({**gap, "common_end": " sat"})
    written = [
        {
            "id": f"p{n}",
            "task": "words",
            "query": WORDS[n],
            "answers": ["12", "the cat"],
            "judge": "text",
            "stops": stops,
            "max_new_tokens": 6,
        }
        for n, stops in ((0, []), (4, []), (5, ["a", "e"]))
    ]
    ends = [{"text": "the cat sat on"}, {"text": "the dog sat"}]
    return pieces_of(write(folder / "own.jsonl", *several, *written), write(folder / "lambada.jsonl", *ends))


def write(path: Path, *rows: dict[str, Any]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def remote_task(trained_model: TrainedModel, folder: Path, items: tuple[Piece, ...]) -> Task:
    return trained_model.task(folder, items=items, checkpoint=(), tokenizer=())


def outputs(task: Task) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Results and details."""
    found = {output["name"]: Path(task.job_url) / output["path"] for output in task.outputs}
    lines = found["details/00000.jsonl"].read_text().splitlines()
    return json.loads(found["results/results.json"].read_text()), [json.loads(line) for line in lines]


def close(value: Any) -> Any:
    """The same value, with numbers that may differ in their last digits."""
    if isinstance(value, dict):
        return {key: close(each) for key, each in value.items()}
    if isinstance(value, list):
        return [close(each) for each in value]
    return pytest.approx(value, abs=1e-9) if isinstance(value, float) else value


@pytest.mark.not_quick
def test_evaluation_through_an_endpoint_matches_local_evaluation(
    trained_model: TrainedModel, server: Server, tmp_path: Path
) -> None:
    items = questions(tmp_path)
    here, there = (
        trained_model.task(tmp_path / "here", items=items),
        remote_task(trained_model, tmp_path / "there", items),
    )
    run(EvaluateConfig(engine=ENGINE), here)
    run(asked_of(server), there)
    (expected, records), (found, remote_records) = outputs(here), outputs(there)
    assert found["tasks"] == close(expected["tasks"])
    assert found["model"] == {
        "name": "small",
        "endpoint": server.url,
        "digest": "",
        "step": None,
        "consumed_tokens": None,
        "seq_len": None,
    }
    only_here = {"choice": {"ids"}, "answer": set()}
    for ours, theirs in zip(records[1:], remote_records[1:], strict=True):
        assert ours.keys() - theirs.keys() == only_here[ours["kind"]]
        if ours["kind"] == "answer":
            theirs["num_tokens"] = ours["num_tokens"]  # a server does not say it of every text
        assert {key: ours[key] for key in theirs} == close(theirs)
    assert there.counters.values["endpoint/requests"] == len(server.received)


def test_api_key_is_sent_to_the_endpoint_but_never_written_to_files(
    trained_model: TrainedModel, server: Server, tmp_path: Path
) -> None:
    run(asked_of(server), remote_task(trained_model, tmp_path, questions(tmp_path)))
    assert {headers["Authorization"] for headers in server.headers} == {f"Bearer {KEY}"}
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert len(files) >= 3
    assert not [path for path in files if KEY in path.read_text()]


def test_requests_answered_before_an_endpoint_error_are_not_repeated_on_retry(
    trained_model: TrainedModel, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "_BATCH_PER_CONNECTION", 1)

    def refuse(handler: Handler) -> None:
        handler.answer(400, {"error": {"message": "no more"}})

    def answer(handler: Handler) -> None:
        handler.answer(200, completion(server.received[-1], server.dialect))

    items = pieces_of(write(tmp_path / "lambada.jsonl", *({"text": f"the cat sat {n}"} for n in range(7))))
    whole, first, second = (remote_task(trained_model, tmp_path / name, items) for name in "abb")
    run(asked_of(server, num_connections=1), whole)
    server.received.clear()
    server.faults = [answer] * 4 + [refuse]
    first.attempt = "0-a"
    with pytest.raises(InputError, match="no more"):
        run(asked_of(server, num_connections=1), first)
    run(asked_of(server, num_connections=1), second)
    assert len(server.received) == 7 + 1
    assert outputs(second) == outputs(whole)


def test_single_choice_item_fails_if_the_endpoint_returns_no_top_logprobs(
    trained_model: TrainedModel, server: Server, tmp_path: Path
) -> None:
    def without_tops(answer: dict[str, Any]) -> dict[str, Any]:
        del answer["choices"][0]["logprobs"]["top_logprobs"]
        return answer

    server.dialect.change = without_tops
    items = pieces_of(write(tmp_path / "lambada.jsonl", {"text": "the cat sat"}))
    with pytest.raises(InputError, match=r"most probable\n.*lambada, item"):
        run(asked_of(server), remote_task(trained_model, tmp_path, items))


def test_evaluation_needs_exactly_one_model_and_held_out_text_needs_a_checkpoint(
    trained_model: TrainedModel, server: Server, tmp_path: Path
) -> None:
    items = questions(tmp_path)
    with pytest.raises(ConfigError, match=r"exactly one model(.|\n)*got: both"):
        run(asked_of(server), trained_model.task(tmp_path, items=items))
    with pytest.raises(ConfigError, match=r"exactly one model(.|\n)*got: neither"):
        run(EvaluateConfig(), trained_model.task(tmp_path, items=items, checkpoint=()))
    heldout = trained_model.heldout
    with pytest.raises(ConfigError, match="can be scored only with a checkpoint"):
        run(asked_of(server), trained_model.task(tmp_path, checkpoint=(), heldout=heldout))
    assert not server.received


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("defaults", "sampling", "sent"),
    [
        ({"repetition_penalty": 1.1, "top_k": 20}, {}, (1, None, None)),
        ({"top_k": 20}, {"temperature": 0.6}, (1, -1, 0)),
        ({"top_k": 20}, {"temperature": 0.6, "top_k": 5, "min_p": 0.1}, (1, 5, 0.1)),
        ({}, {"temperature": 0.6}, (None, None, None)),
    ],
)
def test_requests_turn_off_the_sampling_defaults_that_a_server_lists(
    trained_model, server, tmp_path, defaults, sampling, sent
):
    server.sampling_defaults = defaults
    config = asked_of(server)
    config = replace(config, writing=replace(config.writing, sampling=SamplingConfig(**sampling)))
    run(config, remote_task(trained_model, tmp_path, questions(tmp_path)))
    generations = [body for body in server.received if "echo" not in body]
    assert {tuple(map(body.get, ("repetition_penalty", "top_k", "min_p"))) for body in generations} == {sent}
