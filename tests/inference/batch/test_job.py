"""Tests of batch inference.

Every row is answered once, its answer does not depend on the other rows, and a retry reuses saved answers.
"""

import json
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from served import serving
from trained import TrainedModel, pieces_of

from tokenmill.data.formats.account import Account
from tokenmill.data.readers import read_documents
from tokenmill.errors import ConfigError, EndpointError, GangError, InputError, TokenmillError
from tokenmill.inference.batch import job as batch
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.batch.rows import BatchRequest, read_rows, reject_incomplete, result_line
from tokenmill.inference.batch.server import ServerConfig
from tokenmill.inference.batch.shard import _Tally
from tokenmill.inference.configs import EndpointConfig, EngineConfig
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.paged_model import PagedModel
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.inference.ranks.rank_processes import RankProcesses
from tokenmill.run_folder.jobs.job import Task, TaskStopped, Tolerance
from tokenmill.run_folder.jobs.ports import ports_of

PROGRAM = Path(__file__).parents[2] / "support" / "batch_program.py"
DRAWN = SamplingConfig(temperature=1.0, seed=4)
ROWS = [{"id": f"r{n}", "text": f"the cat {n}", "who": "a child" if n % 3 else "the dog"} for n in range(30)]
MakeTask = Callable[..., Task]


@pytest.fixture
def task_of(trained_model: TrainedModel, tmp_path: Path) -> MakeTask:
    """Attempt at a job that answers rows."""

    def make(rows: list[dict[str, Any]], *, name: str = "job", attempt: str = "a0", own: bool = True) -> Task:
        path = tmp_path / f"{name}-{attempt}.jsonl"
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        task = trained_model.task(tmp_path / name, documents=pieces_of(path))
        task.attempt = attempt
        if not own:
            task.shard = replace(task.shard, inputs={"documents": task.inputs("documents")})
        return task

    return make


def written(task: Task, port: str = "documents") -> dict[str, Any]:
    """Documents of a port by their identity."""
    paths = [Path(task.job_url, out["path"]) for out in task.outputs if out["name"].partition("/")[0] == port]
    return {document.id: document for document in read_documents(pieces_of(*paths))}


def config_of(**values: Any) -> BatchConfig:
    return BatchConfig(**{"prompt": "{text} and {who}", "max_new_tokens": 6, "sampling": DRAWN, **values})


@pytest.mark.not_quick
def test_batch_inference_answers_every_row_independently_of_the_other_rows(task_of: MakeTask) -> None:
    many, alone = task_of(ROWS, name="many"), task_of(ROWS[7:8], name="alone")
    batch.run(config_of(max_rows=16), many)
    batch.run(config_of(max_rows=1), alone)
    found = written(many)
    assert list(found) == [row["id"] for row in ROWS]
    assert found["r7"].metadata == written(alone)["r7"].metadata
    assert found["r7"].text == "the cat 7"
    assert found["r7"].metadata["answer_finish_reason"] in ("length", "stop")
    assert 0 < found["r7"].metadata["answer_num_tokens"] <= 6
    assert len({one.metadata["answer"] for one in found.values()}) > 20  # drawn by the rows' identities
    assert many.counters.values["batch/documents_out"] == 30


@pytest.mark.not_quick
def test_interrupted_batch_inference_repeats_only_the_rows_that_were_in_flight(
    task_of: MakeTask, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, asked = config_of(max_rows=4, column="text"), list[str]()
    begin = Batcher.add

    def noted(batcher: Batcher, request: TextRequest) -> SequenceState:
        asked.append(request.name)
        return begin(batcher, request)

    monkeypatch.setattr(Batcher, "add", noted)
    first, second = task_of(ROWS), task_of(ROWS, attempt="a1")
    polls: Iterator[bool] = iter([False] * 11 + [True])
    first.stop_requested = lambda: next(polls)
    with pytest.raises(TaskStopped):
        batch.run(config, first)
    assert not first.outputs
    [kept] = Path(first.progress_url, "written/00000").iterdir()
    kept.write_bytes(kept.read_bytes()[:-5])  # the last line was cut off
    batch.run(config, second)
    assert len(asked) <= len(ROWS) + config.max_rows + 1
    whole = task_of(ROWS, name="whole")
    batch.run(config, whole)
    assert written(second) == written(whole)
    assert written(second)["r1"].metadata["input_text"] == "the cat 1"


@pytest.mark.not_quick
def test_samples_of_equal_rows_differ_and_share_the_prefill_of_their_prompt(task_of, monkeypatch):
    num_tokens = []
    forward = PagedModel.forward

    def counted(model, inputs):
        num_tokens.extend(len(sequence.ids) for sequence in inputs)
        return forward(model, inputs)

    monkeypatch.setattr(PagedModel, "forward", counted)
    task = task_of([{"id": "a", "text": "the cat and the dog " * 5, "who": "a child"}] * 2)
    batch.run(config_of(num_samples=4, seed_by_position=True), task)
    [path] = (out["path"] for out in task.outputs if out["name"].startswith("documents/"))
    samples = [document.metadata for document in read_documents(pieces_of(Path(task.job_url, path)))]
    assert [sample["sample"] for sample in samples] == [0, 1, 2, 3] * 2
    assert len({sample["answer"] for sample in samples}) == 8
    assert len([count for count in num_tokens if count > PAGE_SIZE]) == 1


def test_row_counts_as_failed_only_if_all_its_samples_fail():
    tally = _Tally()
    for index in (0, 2, 3):
        request = BatchRequest(row=index, name="a", api="chat", body={})
        tally.add_sample(request, {"reason": "empty", "error": ""}, config_of(num_samples=2))
    assert tally.failures == {"empty": 1}


def test_unanswerable_batch_rows_fail_the_job_or_are_rejected_with_a_reason(task_of: MakeTask) -> None:
    rows = [*ROWS, {"id": "x", "text": "no one"}, {"id": "y", "text": "long " * 90, "who": "a cat"}]
    task = task_of(rows)
    with pytest.raises(InputError, match=r"1 no_field, 1 refused(?s:.*)tolerance.broken_share=1"):
        batch.run(config_of(), task)
    assert not task.outputs
    task = task_of(rows, attempt="a1")
    task.job = replace(task.job, tolerance=Tolerance(broken_share=0.1))
    batch.run(config_of(), task)
    rejected = written(task, "rejected")
    assert len(written(task)) == 30
    assert {name: one.metadata["reason"] for name, one in rejected.items()} == {
        "x": "no_field",
        "y": "refused",
    }
    assert "no 'who'" in rejected["x"].metadata["error"]
    assert "at most 63 tokens" in rejected["y"].metadata["error"]


def test_batch_inference_continues_after_a_row_that_is_too_long(task_of):
    task = task_of([{"id": "y", "text": "long " * 90, "who": "a cat"}, *ROWS[:2]])
    task.job = replace(task.job, tolerance=Tolerance(broken_share=1))
    batch.run(config_of(max_rows=1), task)
    assert (list(written(task)), list(written(task, "rejected"))) == (["r0", "r1"], ["y"])


def line(name: str, url: str = "/v1/completions", **body: Any) -> dict[str, Any]:
    return {"custom_id": name, "method": "POST", "url": url, "body": body}


def test_openai_batch_input_gives_a_response_or_error_for_each_line(task_of: MakeTask) -> None:
    lines = [
        line("a", prompt="the cat", max_tokens=3, temperature=None, stop=["zzz"]),
        line("b", prompt="the cat", max_tokens=3, top_a=0.1),
        line("c", "/v1/chat/completions", messages=[{"role": "user", "content": "hi"}]),
        line("d", "/v1/embeddings", input="hi"),
        line("e", prompt="the cat", temperature="hot"),
    ]
    task = task_of(lines)
    task.job = replace(task.job, tolerance=Tolerance(broken_share=1))
    batch.run(BatchConfig(format="openai"), task)
    results = [
        json.loads(each) for each in Path(task.job_url, task.outputs[0]["path"]).read_bytes().splitlines()
    ]
    assert [result["custom_id"] for result in results] == list("abcde")
    body = results[0]["response"]["body"]
    assert body["usage"]["completion_tokens"] == 3
    assert body["choices"][0]["text"]
    for result, word in zip(results[1:], ["top_a", "chat template", "/v1/embeddings", "hot"], strict=True):
        assert result["response"] is None
        assert word in result["error"]["message"]


@pytest.mark.parametrize(
    ("extra_body", "expected"),
    [(None, (0.5, 0.9)), ({}, (None, 0.9)), ({"temperature": 0.2, "top_p": None}, (0.2, None))],
    ids=["engine", "server", "extra_body"],
)
def test_responses_api_result_shows_the_sampling_options_that_were_used(
    task_of: MakeTask, extra_body: dict[str, Any] | None, expected: tuple[float | None, ...]
) -> None:
    config = BatchConfig(format="openai", sampling=SamplingConfig(temperature=0.5))
    if extra_body is not None:
        endpoint = EndpointConfig(base_url="http://127.0.0.1:1/v1", model="m", extra_body=extra_body)
        config = BatchConfig(format="openai", endpoint=endpoint)
    [row] = read_rows(config, task_of([line("a", "/v1/responses", input="hi", top_p=0.9)]), Account())
    choice = {"index": 0, "message": {"role": "assistant", "content": "ho"}, "finish_reason": "stop"}
    usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
    answer = {"response": {"model": "m", "created": 0, "choices": [choice], "usage": usage}}
    body = json.loads(result_line(row, answer, config))["response"]["body"]
    assert (body["temperature"], body["top_p"]) == expected


def test_responses_api_batch_lines_are_answered_like_chat_completions(task_of: MakeTask) -> None:
    options = {"input": "the a", "max_output_tokens": 3, "temperature": 0}
    chat = {"messages": [{"role": "user", "content": "the a"}], "max_tokens": 3, "temperature": 0}
    lines = [
        line("a", "/v1/responses", **options),
        line("b", "/v1/chat/completions", **chat),
        line("c", "/v1/responses", **options, previous_response_id="a"),
    ]
    task = task_of(lines, own=False)
    task.job = replace(task.job, tolerance=Tolerance(broken_share=1))
    with serving() as server:
        batch.run(BatchConfig(format="openai", endpoint=EndpointConfig(base_url=server.url, model="m")), task)
    assert server.received[0] == server.received[1]
    first, second, third = map(
        json.loads, Path(task.job_url, task.outputs[0]["path"]).read_bytes().splitlines()
    )
    response = first["response"]["body"]
    assert (response["object"], response["status"]) == ("response", "incomplete")
    assert response["usage"]["output_tokens"] == 3
    [choice] = second["response"]["body"]["choices"]
    assert response["output"][0]["content"][0]["text"] == choice["message"]["content"]
    assert "does not store responses" in third["error"]["message"]


def test_batch_inference_through_an_endpoint_answers_rows_and_rejects_refused_ones(task_of: MakeTask) -> None:
    with serving() as server:
        server.faults = [lambda handler: handler.answer(400, {"error": "too long"})]
        endpoint = EndpointConfig(base_url=server.url, model="m", num_connections=3)
        task = task_of(ROWS, own=False)
        task.job = replace(task.job, tolerance=Tolerance(broken_share=0.1))
        batch.run(config_of(endpoint=endpoint), task)
        assert len(server.clients) <= 3
    assert (len(written(task)), len(written(task, "rejected"))) == (29, 1)
    assert {asked["model"] for asked in server.received} == {"m"}
    assert len({asked["seed"] for asked in server.received}) == 30
    assert task.counters.values["endpoint/requests"] == 30
    assert ports_of(batch.run, config_of(endpoint=endpoint)).needs == ("documents",)  # type: ignore[union-attr] # it says


def test_request_field_that_the_server_rejects_is_dropped_and_named_in_the_report(task_of: MakeTask) -> None:
    task = task_of(ROWS[:2], own=False)
    with serving() as server:
        server.faults = [lambda handler: handler.answer(400, {"error": "Unknown parameter: 'seed'."})]
        batch.run(config_of(endpoint=EndpointConfig(base_url=server.url, model="m")), task)
    assert len(written(task)) == 2
    assert "seed is left out" in str(task.report.figures)


@pytest.mark.not_quick
def test_batch_job_starts_its_own_server_and_reports_when_the_server_dies(task_of: MakeTask) -> None:
    endpoint = EndpointConfig(
        base_url="http://127.0.0.1:{port}/v1", model="m", api="chat", num_connections=2, num_retries=0
    )

    def config(mode: str) -> BatchConfig:
        command = f"'{sys.executable}' '{PROGRAM}' {{port}} {mode}"
        server = ServerConfig(command=command, start_seconds=30, allow_no_key=True)
        return config_of(endpoint=endpoint, server=server, system="Be brief.")

    task = task_of(ROWS, own=False)
    batch.run(config(""), task)
    assert written(task)["r3"].metadata["answer"] == "to the cat 3 and the dog"
    with pytest.raises(
        EndpointError, match=r"exited before it was ready(?s:.*)no GPU here, key (?![0-9a-f]{64})"
    ):
        batch.run(config("fails"), task_of(ROWS, own=False, attempt="a1", name="other"))
    with pytest.raises(EndpointError, match=r"does not answer|exited while the job was still using it"):
        batch.run(config("dies"), task_of(ROWS, own=False, attempt="a2", name="other"))
    assert list(Path(task.job_url).parent.glob("other/progress/written/00000/a2-*"))


@pytest.mark.not_quick
@pytest.mark.parametrize(("mode", "name"), [("keyed {key_file}", ""), ("keyed {key_file}", "OWN"), ("", "")])
def test_server_started_by_a_batch_job_gets_an_api_key_or_is_refused(
    task_of, tmp_path, monkeypatch, mode, name
):
    monkeypatch.setenv("OWN", "the-users-key")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    endpoint = EndpointConfig(
        base_url="http://127.0.0.1:{port}/v1", model="m", api="chat", num_connections=2, key_variable=name
    )
    server = ServerConfig(command=f"'{sys.executable}' '{PROGRAM}' {{port}} {mode}", start_seconds=30)
    task = task_of(ROWS, own=False)
    if mode:
        batch.run(config_of(endpoint=endpoint, server=server), task)
        assert written(task)["r3"].metadata["answer"] == "to the cat 3 and the dog"
    else:
        with pytest.raises(ConfigError, match="asks for no API key"):
            batch.run(config_of(endpoint=endpoint, server=server), task)
    assert not list(tmp_path.glob("tokenmill-key-*"))


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"system": "x"}, "not sent as conversations"),
        ({"max_rows": 0}, "out of range"),
        ({"server": ServerConfig(command="x")}, "needs an endpoint URL"),
        ({"sampling": SamplingConfig(top_p=2.0)}, "out of its range|out of range"),
    ],
)
def test_batch_config_rejects_invalid_values(values: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        BatchConfig(**values)


def test_batch_inference_refuses_to_overwrite_a_column_or_run_without_a_model(task_of: MakeTask) -> None:
    for config, task in [
        (config_of(column="who"), task_of(ROWS)),
        (config_of(), task_of(ROWS, own=False)),
    ]:
        with pytest.raises(TokenmillError, match=r"overwrite an existing column|needs exactly one model"):
            batch.run(config, task)


@pytest.mark.not_quick
def test_tensor_parallel_batch_inference_matches_one_rank_and_reuses_ranks_across_shards(
    task_of: MakeTask, monkeypatch
) -> None:
    started, start = [], RankProcesses._start
    monkeypatch.setattr(RankProcesses, "_start", lambda *given: started.append(start(*given)) or started[-1])
    one = task_of(ROWS, name="one")
    batch.run(config_of(max_rows=8, engine=EngineConfig(dtype="float64")), one)
    found = {}
    for index, rows in enumerate((ROWS[:20], ROWS[20:])):
        task = task_of(rows, name="two", attempt=f"a{index}")
        task.shard, task.num_shards = replace(task.shard, index=index), 2
        batch.run(config_of(max_rows=8, engine=EngineConfig(dtype="float64", tp=2)), task)
        found |= written(task)
    assert {id: row.metadata for id, row in found.items()} == {
        id: row.metadata for id, row in written(one).items()
    }
    assert [process.returncode for process, *_ in started] == [0]


@pytest.mark.slow
def test_killed_tensor_parallel_rank_fails_the_batch_attempt_and_the_retry_resumes(
    task_of: MakeTask, monkeypatch
) -> None:
    started, start = [], RankProcesses._start
    monkeypatch.setattr(RankProcesses, "_start", lambda *given: started.append(start(*given)) or started[-1])
    config = config_of(max_rows=4, engine=EngineConfig(tp=2))
    first, second, polls = task_of(ROWS), task_of(ROWS, attempt="a1"), iter([False] * 15 + [True])
    first.stop_requested = lambda: next(polls, False) and started[0][0].kill()
    with pytest.raises(GangError, match=r"rank 1 of 2(.|\n)*SIGKILL"):
        batch.run(config, first)
    [kept] = Path(first.progress_url, "written/00000").iterdir()
    assert 4 <= len(kept.read_bytes().splitlines()) < len(ROWS)
    batch.run(config, second)
    assert list(written(second)) == [row["id"] for row in ROWS]


@pytest.mark.parametrize(
    ("api", "options", "body", "reason"),
    [
        ("chat", {}, {}, "cut_off"),
        ("chat", {"format": "openai"}, {}, "cut_off"),
        ("chat", {"format": "openai"}, {"max_tokens": 9}, None),
        ("chat", {"max_new_tokens": 9}, {}, None),
        ("chat", {"max_new_tokens": 512}, {}, None),
        ("chat", {"max_new_tokens": 9, "column": "text"}, {}, "cut_off"),
        ("completions", {}, {}, None),
    ],
)
def test_chat_answer_that_the_default_limit_cuts_off_is_a_failure(api, options, body, reason) -> None:
    answer = {"response": {"choices": [{"text": "Half", "finish_reason": "length"}]}}
    request = BatchRequest(row=0, name="r", api=api, body=body)
    config = BatchConfig(**options).pin_defaults(options, ())
    assert reject_incomplete(answer, request, config).get("reason") == reason


def test_generated_corpus_fails_only_if_over_half_of_its_texts_are_cut_off(task_of: MakeTask) -> None:
    tally = _Tally(num_rows=10, failures=Counter(cut_off=5), examples={"cut_off": "r0"})
    tally.check(task_of([]), is_corpus=True)
    tally.failures["cut_off"] += 1
    with pytest.raises(InputError, match="6 cut_off"):
        tally.check(task_of([]), is_corpus=True)
