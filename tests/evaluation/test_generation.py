"""Tests of generative evaluation: generating answers, stopping them, and scoring them."""

import itertools
import json
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import torch
from trained import TrainedModel, pieces_of

from tokenmill.errors import ConfigError
from tokenmill.evaluation import runner
from tokenmill.evaluation.answer_records import score_problems
from tokenmill.evaluation.evaluate_config import EvaluateConfig, GenerativeConfig
from tokenmill.evaluation.generation import local_generator
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine, load_engine
from tokenmill.inference.generation.decoding import Generated, Prompt, StoppingCriteria
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer

SAMPLED = GenerativeConfig(num_samples=5, pass_at=(1, 2, 4), sampling=SamplingConfig(temperature=0.7, seed=2))


@pytest.fixture(scope="module")
def tokenizer(trained_model: TrainedModel) -> Tokenizer:
    return load_tokenizer(trained_model.tokenizer)


@pytest.fixture
def engine(trained_model: TrainedModel) -> Engine:
    return load_engine(trained_model.checkpoint, EngineConfig(dtype="float64"))


def problem(query: str, **values: Any) -> Problem:
    common = {"id": "1", "task": "t", "prompt_version": "p", "answers": ("12",), "judge": "exact"}
    return Problem(query=query, **{**common, "max_new_tokens": 12, **values})


def records(
    engine: Engine, tokenizer: Tokenizer, problems: Sequence[Problem], config: GenerativeConfig | None = None
) -> list[dict[str, Any]]:
    config = config or GenerativeConfig()
    found = {
        record["id"]: record
        for record in score_problems(problems, local_generator(engine, tokenizer, config), config)
    }
    return [found[one.id] for one in problems]


def greedy(engine: Engine, tokenizer: Tokenizer, text: str, num: int) -> str:
    """Reference generation, with a whole forward pass for every token."""
    ids = tokenizer.encode(text)
    before = len(ids)
    for _ in range(num):
        with torch.no_grad():
            ids.append(int(engine.model.logits(engine.model(torch.tensor([ids])))[0, -1].argmax()))
        if ids[-1] == tokenizer.end_id:
            return tokenizer.decode(ids[before:-1])
    return tokenizer.decode(ids[before:])


@pytest.mark.not_quick
def test_generated_answers_end_at_a_stop_string_or_the_token_limit(
    engine: Engine, tokenizer: Tokenizer
) -> None:
    queries = ["the cat sat", "Question: why?\nAnswer:", "12", "the dog on the log, "]
    whole = [greedy(engine, tokenizer, query, 12) for query in queries]
    problems = [problem(query, id=f"whole {n}") for n, query in enumerate(queries)]
    stops = [text[at : at + 2] for text, at in zip(whole, (3, 5, 4, 6), strict=True)]
    problems += [
        replace(one, id=f"cut {n}", stops=("never", stop))
        for n, (one, stop) in enumerate(zip(problems, stops, strict=True))
    ]
    found = records(engine, tokenizer, problems)
    assert [record["written"] for record in found[:4]] == [[text] for text in whole]
    for record, rest, text, stop in zip(found[4:], found, whole, stops, strict=False):
        assert record["written"] == [text[: text.index(stop)]]
        assert record["num_tokens"] < rest["num_tokens"], "it goes on after its end"


def test_generated_answer_scores_one_only_if_it_matches_an_accepted_answer(
    engine: Engine, tokenizer: Tokenizer
) -> None:
    text = greedy(engine, tokenizer, "the cat", 4)
    right, wrong = records(
        engine,
        tokenizer,
        [
            problem("the cat", max_new_tokens=4, answers=("no", f" {text}\n")),
            problem("the cat", max_new_tokens=4, id="2"),
        ],
    )
    assert right["scores"] == {"exact_match": 1.0, "pass_at_1": 1.0, "majority_at_1": 1.0}
    assert set(wrong["scores"].values()) == {0.0}
    assert right["extracted"] == wrong["extracted"] == [text.strip()]


def test_sampled_answers_are_independent_of_the_batch_and_give_correct_pass_at_k(
    engine: Engine, tokenizer: Tokenizer
) -> None:
    asked = problem("the cat", max_new_tokens=2)
    [record] = records(engine, tokenizer, [asked], SAMPLED)
    written = [text.strip() for text in record["written"]]
    assert len(written) == 5
    assert len(set(written)) > 1
    accepted = replace(asked, answers=(written[1],))
    [again, _] = records(engine, tokenizer, [accepted, problem("12", id="2")], SAMPLED)
    assert again["written"] == record["written"], "a text depends on its neighbours"
    right = [text == written[1] for text in written]
    assert again["scores"]["exact_match"] == pytest.approx(sum(right) / 5)
    for k in (1, 2, 4):
        polls = [any(look) for look in itertools.combinations(right, k)]
        assert again["scores"][f"pass_at_{k}"] == pytest.approx(sum(polls) / len(polls))


@pytest.mark.parametrize(
    ("values", "where"),
    [
        ({"num_samples": 2, "pass_at": (1, 3)}, "num_samples"),
        ({"pass_at": (0,)}, "num_samples"),
        ({"num_samples": 2}, "temperature"),
        ({"sampling": SamplingConfig(top_p=0)}, "top_p"),
    ],
)
def test_generative_config_rejects_invalid_values(values: Any, where: str) -> None:
    with pytest.raises(ConfigError, match=where):
        GenerativeConfig(**values).check()


@pytest.mark.not_quick
@pytest.mark.parametrize("length", [1, 3, 60])
def test_shared_prompt_prefix_does_not_change_generated_answers(
    trained_model: TrainedModel, tokenizer: Tokenizer, length: int
) -> None:
    engine = load_engine(trained_model.checkpoint, EngineConfig(dtype="float64", seq_len=256))
    prefix = ("Question: why?\nAnswer: because! " * 9)[: length * 3]
    queries = ["the cat", "", " 12", "e log"]
    apart = [problem(prefix + query, id=str(n)) for n, query in enumerate(queries)]
    shared = [problem(query, prefix=prefix, id=str(n)) for n, query in enumerate(queries)]
    for config in (GenerativeConfig(), SAMPLED):
        left, right = (records(engine, tokenizer, problems, config) for problems in (apart, shared))
        keys = ("prompt", "written", "num_tokens", "dropped_tokens", "scores")
        assert [[one[key] for key in keys] for one in left] == [[one[key] for key in keys] for one in right]


def test_as_chat_renders_problems_with_the_chat_template_and_requires_one(
    trained_model: TrainedModel, tokenizer: Tokenizer
) -> None:
    engine = load_engine(trained_model.checkpoint, EngineConfig(dtype="float64", seq_len=256))
    template = "{% for message in messages %}why? {{ message.content | trim }}!{% endfor %} log"
    files = {"tokenizer_config.json": json.dumps({"chat_template": template}).encode()}
    chat = Tokenizer(tokenizer.data, files=files)
    prefix = "the cat sat on the mat, "
    [asked] = records(engine, chat, [problem("the dog ", prefix=prefix)], GenerativeConfig(as_chat=True))
    [plain] = records(engine, tokenizer, [problem(f"why? {prefix}the dog! log")])
    assert asked["written"] == plain["written"]
    with pytest.raises(ConfigError, match="no chat template"):
        records(engine, tokenizer, [problem("the dog")], GenerativeConfig(as_chat=True))


def test_overlong_generation_prompt_is_truncated_from_the_left(
    trained_model: TrainedModel, tokenizer: Tokenizer
) -> None:
    engine = load_engine(trained_model.checkpoint, EngineConfig(dtype="float64", seq_len=32))
    long = problem("12" * 40, prefix="the cat " * 9)
    num = len(tokenizer.encode(long.prefix + long.query))
    cut, short = records(engine, tokenizer, [long, problem("12" * 10, id="2")])
    assert (cut["dropped_tokens"], short["dropped_tokens"]) == (num - 20, 0)
    assert cut["written"] == short["written"]
    assert cut["prompt"] == long.prefix + long.query


# --- programs

PROGRAM = {"judge": "python", "stops": ("\n",), "query": "def one():\n    return 1\n#"}


@pytest.mark.not_quick
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="programs run on Linux only")
def test_generated_programs_are_run_and_scored_when_the_sandbox_is_allowed(
    engine: Engine, tokenizer: Tokenizer
) -> None:
    good = problem(**PROGRAM, answers=("assert one() == 1",))
    bad = replace(good, id="2", answers=("assert one() == 2",))
    passed, failed = records(
        engine, tokenizer, [good, bad], GenerativeConfig(sandbox=SandboxConfig(allow=True))
    )
    assert (passed["scores"], passed["remarks"]) == ({"passed": 1.0, "pass_at_1": 1.0}, [""])
    assert (failed["scores"], failed["remarks"]) == (
        {"passed": 0.0, "pass_at_1": 0.0},
        ["failed: AssertionError"],
    )


def task_of(trained_model: TrainedModel, folder: Path, *rows: dict[str, Any]) -> Any:
    path = folder / "own.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return trained_model.task(folder, items=pieces_of(path))


def test_code_evaluation_without_sandbox_permission_fails_before_loading_the_model(
    trained_model: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def load(*_: Any) -> None:
        raise AssertionError

    monkeypatch.setattr("tokenmill.evaluation.backend.load_engine", load)
    row = {"id": "1", "task": "t", "answers": ["assert True"], **PROGRAM}
    with pytest.raises(ConfigError, match="is not allowed"):
        runner.run(EvaluateConfig(), task_of(trained_model, tmp_path, row))


def test_generative_evaluation_results_have_item_counts_truncations_and_metrics(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    row = {"task": "t", "answers": ["12"], "judge": "text", "max_new_tokens": 4}
    rows = [{**row, "id": str(n), "query": "12" * n, "prefix": "the cat "} for n in (1, 2, 99)]
    task = task_of(trained_model, tmp_path, *rows)
    runner.run(EvaluateConfig(), task)
    assert (task.counters.values["problems"], task.counters.values["truncated_items"]) == (3, 1)
    [output] = (output for output in task.outputs if output["name"].startswith("results"))
    found = json.loads((tmp_path / output["path"]).read_text())["tasks"]["t"]
    assert (found["kind"], found["num_items"], found["num_truncated"]) == ("written", 3, 1)
    assert set(found["metrics"]) == {"exact_match", "f1", "pass_at_1", "majority_at_1"}


# --- tokenizers that write a text's first word without the space before it


class Dictated:
    """An engine with scripted output."""

    seq_len = 64

    def __init__(self, ids: Sequence[int]) -> None:
        self._ids = ids

    def texts(self, prompts: Sequence[Prompt], *, limits: StoppingCriteria, **_: Any) -> Iterator[Any]:
        assert limits.is_over is not None
        ends = [end for end in range(1, len(self._ids)) if limits.is_over(self._ids[:end])]
        ids = tuple(self._ids[: min(ends, default=len(self._ids))])
        for index in range(len(prompts)):
            yield index, (Generated(ids=ids, finish_reason="stop"),)


def test_leading_space_of_a_generated_answer_survives_metaspace_decoding() -> None:
    words = ["<|endoftext|>", "<unk>", *"▁abcdefghijklmnopqrstuvwxyz", "▁cat", "\n"]
    made = tokenizers.Tokenizer(tokenizers.models.Unigram([(word, -len(word) * 0.1) for word in words], 1))
    made.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace()
    made.decoder = tokenizers.decoders.Metaspace()
    made.add_special_tokens(["<|endoftext|>"])
    tokenizer = Tokenizer(made.to_str().encode())
    ids = tokenizer.encode("cat cat sat")
    assert tokenizer.decode(ids) == "cat cat sat"
    engine: Any = Dictated(ids)
    [whole, cut] = records(engine, tokenizer, [problem("a"), problem("a", id="2", stops=(" s",))])
    assert (whole["written"], cut["written"]) == ([" cat cat sat"], [" cat cat"])
    [empty] = records(engine, tokenizer, [problem("a", stops=(" c",))])
    assert (empty["written"], empty["num_tokens"]) == ([""], 1)


def test_optional_generation_settings_appear_in_the_results_only_when_set(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    row = {"id": "1", "task": "t", "query": "the cat", "answers": ["12"], "judge": "exact"}
    found = []
    for name, writing in (("a", GenerativeConfig()), ("b", GenerativeConfig(max_new_tokens=2))):
        (tmp_path / name).mkdir()
        task = task_of(trained_model, tmp_path / name, {**row, "max_new_tokens": 4})
        runner.run(EvaluateConfig(writing=writing), task)
        [output] = (output for output in task.outputs if output["name"].startswith("results"))
        found.append(json.loads((tmp_path / name / output["path"]).read_text()))
    assert not {"max_new_tokens", "chat_template_kwargs"} & found[0]["config"]["writing"].keys()
    assert found[1]["config"]["writing"]["max_new_tokens"] == 2
    assert found[1]["tasks"]["t"]["num_truncated_answers"] == 1


def test_choices_are_refused_within_reasoning_unless_template_kwargs_turn_it_off(
    trained_model: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    template = "{{ messages[0].content }}{% if enable_thinking is not false %}<think>{% endif %}"
    files = {"tokenizer_config.json": json.dumps({"chat_template": template}).encode()}
    chat = Tokenizer(load_tokenizer(trained_model.tokenizer).data, files=files)
    monkeypatch.setattr("tokenmill.evaluation.backend.load_tokenizer", lambda _, **__: chat)
    row = {"id": "1", "task": "t", "query": "the", "choices": [" cat", " dog"], "gold": 0}
    task, logged = task_of(trained_model, tmp_path, row), list[str]()
    monkeypatch.setattr(task.log, "warning", lambda text, *values: logged.append(text % values))
    writing = GenerativeConfig(chat_template_kwargs={"enable_thinkng": False})
    with pytest.raises(ConfigError, match="would be scored as the start of reasoning"):
        runner.run(EvaluateConfig(as_chat=True, writing=writing), task)
    assert "does not read enable_thinkng" in logged[0]
    writing = GenerativeConfig(chat_template_kwargs={"enable_thinking": False})
    runner.run(EvaluateConfig(as_chat=True, writing=writing), task)
