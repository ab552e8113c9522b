"""Answers of a served model are reused only while the server still has that model."""

import json
import shutil
from pathlib import Path

import pytest
import yaml
from served import Handler, serving

import tokenmill
from tokenmill.errors import InputChangedError, JobError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.loading import load_model
from tokenmill.inference.pinned_models import fingerprint_model

LOCAL = {"executor": "local", "quiet": True, "run_dir": "run"}
OURS = [{"fingerprint": "1"}, {"fingerprint": "2"}]
OLLAMA = [{"owned_by": "library", "created": time} for time in (1, 2)]
VLLM = [{"owned_by": "vllm", "root": root} for root in ("/a", "/b")]


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server whose ``card`` is its entry in /models, and which answers with ``answer``."""

    def list_models(handler):
        handler.answer(200, {"data": [{"id": "other"}, {"id": "mine", **handler.server.card}]})

    def complete(handler):
        asked = json.loads(handler.rfile.read(int(handler.headers["Content-Length"])))
        found.received.append(asked)
        if len(found.received) in found.events:
            return found.events[len(found.received)](handler)
        return handler.answer(
            200, {"choices": [{"message": {"content": found.answer}, "finish_reason": "stop"}]}
        )

    monkeypatch.setattr(Handler, "do_GET", list_models)
    monkeypatch.setattr(Handler, "do_POST", complete)
    monkeypatch.setattr("tokenmill.evaluation.remote._BATCH_PER_CONNECTION", 1)
    monkeypatch.chdir(tmp_path)
    Path("quiz.csv").write_text("question,answer\nOne?,yes\nTwo?,yes\n")
    with serving() as found:
        found.card = {}
        found.answer = "yes"
        found.events = {}
        yield found


def score(server, **options):
    overrides = {"benchmarks.models.mine.endpoint.num_connections": 1}
    done = tokenmill.evaluate(
        "mine", tasks="quiz.csv", endpoint=server.url, overrides=overrides, **LOCAL, **options
    )
    return done.rows[0]["value"]


def interrupt(server):
    """Start an evaluation, and let it fail after its first answer."""
    server.events = {number: lambda handler: handler.answer(402, {}) for number in range(2, 20)}
    with pytest.raises(JobError):
        score(server)
    server.events = {}
    server.received.clear()


@pytest.mark.parametrize("cards", [OURS, pytest.param(OLLAMA, marks=pytest.mark.slow)])
def test_scores_are_reused_only_for_the_model_that_the_server_identifies(server, cards):
    server.card = cards[0]
    assert score(server) == score(server) == 1
    assert len(server.received) == 2
    server.card, server.answer = cards[1], "no"
    assert score(server, keep_old_inputs=True) == 1
    assert score(server) == score(server) == 0
    server.card = cards[0]
    assert score(server) == 1
    assert len(server.received) == 4


@pytest.mark.not_quick
def test_model_is_recorded_once_the_server_reveals_it(server):
    def reveal_model(handler):
        server.card = OURS[0]
        handler.answer(200, {"choices": [{"message": {"content": "yes"}, "finish_reason": "stop"}]})

    server.events = {1: reveal_model}
    assert score(server) == score(server) == 1
    assert len(server.received) == 2


def test_finished_evaluation_runs_again_if_the_server_reveals_nothing(server):
    assert score(server) == 1
    server.answer = "no"
    assert score(server, keep_old_inputs=True) == 1
    assert score(server) == 0
    assert score(server, keep_old_inputs=True) == 0
    assert len(server.received) == 4


def test_interrupted_evaluation_continues_only_on_request_if_the_model_may_have_changed(server):
    server.card = VLLM[0]
    interrupt(server)
    with pytest.raises(InputChangedError, match="--keep-old-inputs"):
        score(server)
    assert score(server, keep_old_inputs=True) == 1
    assert len(server.received) == 1


@pytest.mark.not_quick
def test_interrupted_evaluation_never_mixes_two_models(server):
    server.card = OURS[0]
    interrupt(server)
    server.card, server.answer = OURS[1], "no"
    with pytest.raises(InputChangedError, match="would mix"):
        score(server, keep_old_inputs=True)
    assert score(server) == 0


@pytest.mark.not_quick
def test_evaluation_fails_if_the_model_is_replaced_while_it_runs(server):
    def replace_model(handler):
        server.card = VLLM[1]
        handler.answer(200, {"choices": [{"message": {"content": "no"}, "finish_reason": "stop"}]})

    server.card = VLLM[0]
    server.events = {2: replace_model}
    with pytest.raises(JobError, match="another model under the name mine"):
        score(server)
    server.card = VLLM[0]  # the answer of the other model must not be kept for this one
    assert score(server) == 1


@pytest.mark.not_quick
def test_job_without_a_record_keeps_its_scores_unless_new_inputs_are_requested(server):
    assert score(server) == 1
    [record] = Path("run").glob("jobs/*/served_model.json")
    record.unlink()
    server.answer = "no"
    assert score(server) == 1
    assert score(server, use_new_inputs=True) == 0


def test_batch_job_is_refused_until_a_flag_chooses_between_stored_and_new_answers(server):
    config = {"endpoint": {"base_url": server.url, "model": "mine", "api": "chat"}, "stops": list("12345")}
    job = {"entry": "tokenmill.inference.batch.job.run", "inputs": {"documents": "rows"}, "config": config}
    recipe = {"name": "answers", "inputs": {"rows": "rows.jsonl"}, "jobs": {"answer": job}}
    Path("answers.yaml").write_text(yaml.safe_dump(recipe))
    Path("rows.jsonl").write_text('{"text": "One?"}\n')

    def answer(**options):
        tokenmill.run("answers.yaml", **LOCAL, **options)
        [document] = tokenmill.read_documents("run:answer.documents")
        return document.metadata["answer"]

    assert answer() == "yes"
    server.answer = "no5 after the fifth stop string, which no server gets"
    with pytest.raises(InputChangedError, match=r"(?s)does not reveal.*--keep-old-inputs.*--use-new-inputs"):
        answer()
    assert answer(keep_old_inputs=True) == "yes"
    assert answer(use_new_inputs=True) == "no"


@pytest.mark.not_quick
def test_fingerprint_of_a_served_model_depends_on_its_weights_and_options(trained_model, tmp_path):
    folder = shutil.copytree(Path(trained_model.checkpoint[0].url).parent, tmp_path / "model")
    model = load_model(str(folder), EngineConfig(), tokenizer=trained_model.tokenizer[0].url)
    first = fingerprint_model(model)
    assert first == fingerprint_model(model) != fingerprint_model(model, {"enable_thinking": False})
    index = folder / "index.json"
    index.write_text(index.read_text() + " ")  # it holds the checksums of the weights
    assert fingerprint_model(model) not in ("", first)


def test_typed_temperature_is_not_dropped_when_the_server_rejects_it(server):
    rejection = {"error": {"message": "Unsupported value: 'temperature' does not support 0 with this model."}}
    server.events = dict.fromkeys(range(20), lambda handler: handler.answer(400, rejection))
    with pytest.raises(JobError, match="rejects the field temperature"):
        score(server, temperature=0)
