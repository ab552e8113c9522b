"""Tests of running lm-eval tasks, from requests to results, on a tiny model and on scripted answers."""

import json
import math
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from chat_models import chat_tokenizer
from scipy import stats
from trained import TrainedModel, pieces_of

from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.analysis.comparison import compare_models
from tokenmill.evaluation.analysis.item_table import collect_items
from tokenmill.evaluation.analysis.pairs import compare_pairs, pair
from tokenmill.evaluation.analysis.tables import table_of
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig
from tokenmill.evaluation.harness import catalog, jobs
from tokenmill.evaluation.harness.answering import HarnessAnswerer
from tokenmill.evaluation.harness.config import HarnessConfig
from tokenmill.evaluation.harness.folder import HarnessItem
from tokenmill.evaluation.harness.grading import grade, results_of
from tokenmill.evaluation.harness.prepare import write_requests
from tokenmill.evaluation.results import read_details
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import load_engine
from tokenmill.inference.generation.decoding import Generated
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.tokens.files import load_tokenizer

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::ResourceWarning")

Define = Callable[..., HarnessConfig]
ALLOWED = SandboxConfig(allow=True)
TEMPLATE = (
    "{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}{# <think> #}"
)
CHOICE = """
output_type: multiple_choice
description: "the cat sat on the mat, the dog on the log, why? because! "
doc_to_text: question
doc_to_choice: choices
doc_to_target: gold
metric_list:
  - {metric: acc, aggregation: mean, higher_is_better: true}
  - {metric: acc_norm, aggregation: mean, higher_is_better: true}
  - {metric: acc_mutual_info, aggregation: mean, higher_is_better: true}
"""
CHOICES = [
    {"question": "the cat" * (n + 1), "choices": ["sat", "on the mat"], "gold": n % 2} for n in range(5)
]
WRITE = r"""
doc_to_text: question
doc_to_target: answer
generation_kwargs: {until: ["Q:"], max_gen_toks: 6}
filter_list:
  - {name: number, filter: [{function: regex, regex_pattern: '(\d+)'}, {function: take_first}]}
metric_list: [{metric: exact_match, aggregation: mean, higher_is_better: true}]
"""
SUMS = [{"question": f"{n} + 1?", "answer": str(n + 1)} for n in range(4)]
CODE = [
    {
        "prompt": 'def one():\n    """One."""\n',
        "test": "import numpy\ndef check(f):\n    assert f() == 1",
        "entry_point": "one",
    }
]


@pytest.fixture
def define(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Define:
    """Writes a task with its rows; the built-in ones are not indexed, which takes seconds."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(catalog, "_index", dict)
    folder = tmp_path / "tasks"
    folder.mkdir()
    (folder / "rows.py").write_text(
        "import datasets, json\n"
        "def read(rows, **_):\n"
        "    return {'test': datasets.Dataset.from_list(json.load(open(rows)))}\n"
    )

    def write(name: str, text: str, rows: Sequence[Any], **options: Any) -> HarnessConfig:
        (tmp_path / f"{name}.json").write_text(json.dumps(rows))
        source = f"custom_dataset: !function rows.read\ndataset_kwargs: {{rows: {tmp_path / name}.json}}"
        (folder / f"{name}.yaml").write_text(f"task: {name}\ntest_split: test\n{source}\n{text}")
        return HarnessConfig(tasks=(name,), include=(str(folder),), **options)

    return write


def built_in(path: str) -> str:
    return f"include: {catalog.package_folder() / 'tasks' / path}"


def outputs(task: Task, port: str) -> tuple[Piece, ...]:
    paths = [
        Path(task.job_url) / str(one["path"]) for one in task.outputs if str(one["name"]).startswith(port)
    ]
    return pieces_of(*paths)


def evaluate(
    model: TrainedModel, written: str, work: Path, num_shards: int = 1, **limits: Any
) -> tuple[Any, list[Any]]:
    """Results and details of both jobs."""
    requests = pieces_of(*(path for path in Path(written).rglob("*") if path.is_file()))
    answers: tuple[Piece, ...] = ()
    for shard in range(num_shards):
        task = model.task(work / "answers", shard=shard, num_shards=num_shards, requests=requests)
        jobs.run_answers(jobs.HarnessAnswersConfig(engine=EngineConfig(dtype="float64"), **limits), task)
        answers += outputs(task, "answers")
    task = model.task(work / "scores", requests=requests, answers=answers)
    jobs.run_scores(jobs.HarnessScoresConfig(**limits), task)
    results = json.loads(Path(outputs(task, "results")[0].url).read_text())
    return results, read_details(outputs(task, "details")[0])[1]


def scripted(config: HarnessConfig, *replies: str) -> tuple[Any, list[Any], list[str]]:
    """Entry in the results, details and prompts of a chat model that gives these samples to every item."""
    tokenizer, prompts = chat_tokenizer(TEMPLATE), list[str]()

    def texts(asked: Sequence[Any], *, limits: Any, num_samples: int, **_: Any) -> Iterator[Any]:
        for index, prompt in enumerate(asked):
            prompts.append(tokenizer.decode(prompt.ids))
            yield index, tuple(reply(text, limits) for text in replies[:num_samples])

    def reply(text: str, limits: Any) -> Generated:
        ids = list[int]()
        for token in tokenizer.encode(text):
            ids.append(token)
            if limits.is_over(ids) or len(ids) == limits.max_new_tokens:
                return Generated(ids=tuple(ids), finish_reason="length")
        return Generated(ids=tuple(ids), finish_reason="eos_token")

    engine: Any = SimpleNamespace(seq_len=4096, texts=texts, scores=lambda _: ())
    written = Path(write_requests(config))
    items = [
        HarnessItem(**json.loads(line)) for line in (written / "requests.jsonl").read_text().splitlines()
    ]
    rows = [json.loads(line) for line in (written / "rows.jsonl").read_text().splitlines()]
    [(name, stored)] = json.loads((written / "tasks.json").read_text())["tasks"].items()
    graded = grade(
        stored, rows, items, list(HarnessAnswerer(engine, tokenizer).records(items)), config.sandbox
    )
    header = dict.fromkeys(("code_version", "config", "model", "tokenizer"))
    return results_of(header, {name: graded}, {})["tasks"][name], list(graded.records), prompts


def logprob(model: TrainedModel, ids: Sequence[int], num_scored: int) -> float:
    """Reference: one plain forward pass."""
    network = load_engine(model.checkpoint, EngineConfig(dtype="float64")).model
    with torch.no_grad():
        table = network.logits(network(torch.tensor([ids[:-1]])))[0].log_softmax(-1)
    return sum(float(table[place - 1, ids[place]]) for place in range(len(ids) - num_scored, len(ids)))


def test_sharded_evaluation_of_lm_eval_tasks_matches_running_lm_eval_directly(
    define: Define, trained_model: TrainedModel, tmp_path: Path
) -> None:
    # Define two multiple-choice tasks in a group and one generative task, and write their requests.
    define("pick", CHOICE, CHOICES)
    define("piqa", CHOICE, CHOICES[:2])
    config = replace(define("sums", WRITE, SUMS), tasks=("both", "lm-eval:sums"), shots={"sums": 1})
    (tmp_path / "tasks/both.yaml").write_text(
        "group: both\ntask: [pick, piqa]\naggregate_metric_list: [{metric: acc_norm, weight_by_size: true}]"
    )
    written = write_requests(config)
    import tokenmill.evaluation.harness.model  # noqa: F401

    # Get the expected scores by running lm-eval's own evaluator on the same model.
    alone = catalog.lm_eval("evaluator").evaluate
    loaded = catalog.task_manager(config.include).load(["both"])
    folder, tokenizer = Path(trained_model.checkpoint[0].url).parent, trained_model.tokenizer[0].url
    model = catalog.lm_eval("api.registry").get_model("tokenmill")
    expected = alone(model(str(folder), tokenizer, dtype="float64", batch_size=1), loaded)["results"]

    # Delete the data sets, then evaluate in three shards and compare the scores.
    for path in tmp_path.glob("*.json"):  # neither the jobs nor a second submission read the data sets
        path.unlink()
    assert write_requests(config) == written
    results, details = evaluate(trained_model, written, tmp_path, num_shards=3)
    assert sorted(results["tasks"]) == ["lm-eval/piqa", "pick", "sums"]
    pick, both = results["tasks"]["pick"], results["groups"]["both"]
    assert pick["metric"] == "accuracy_per_character"
    for ours, theirs in (
        (pick["metrics"][pick["metric"]], expected["pick"]),
        (both["score"], expected["both"]),
    ):
        assert ours == pytest.approx(
            {"value": theirs["acc_norm,none"], "stderr": theirs["acc_norm_stderr,none"]}
        )
    assert results["tasks"]["sums"]["prompt_version"].endswith("1-shot")
    assert results["tasks"]["sums"]["num_answers"] == 4

    # The stored log-probabilities match a direct computation with the model.
    encode = load_tokenizer(trained_model.tokenizer).encode
    for record in details[:5]:
        whole = encode(record["prompt"] + record["choices"][1])
        reference = logprob(trained_model, whole, len(whole) - len(encode(record["prompt"])))
        assert record["logprobs"][1] == pytest.approx(reference, abs=1e-5)

    # The per-item records also work in the paired comparison and the table export.
    rows = list(compare_pairs("pick", pair(details, details)[0]["pick"], 0.95))
    assert {row["metric"]: row["first"] for row in rows}["accuracy_raw"] == expected["pick"]["acc,none"]
    assert table_of({"model": {"name": ""}}, details).num_rows == 11


def test_limits_of_the_jobs_keep_short_answers_to_the_first_items_of_each_task(
    define: Define, trained_model: TrainedModel, tmp_path: Path
) -> None:
    define("pick", CHOICE, CHOICES)
    written = write_requests(replace(define("sums", WRITE, SUMS), tasks=("pick", "sums")))
    results, details = evaluate(trained_model, written, tmp_path, num_shards=2, max_items=3, max_new_tokens=1)
    assert sorted((record["task"], record["id"]) for record in details) == [
        (task, number) for task in ("pick", "sums") for number in "012"
    ]
    assert results["tasks"]["sums"]["num_answers"] == 3
    assert all(record["num_tokens"] <= 1 for record in details if record["task"] == "sums")


def test_rolling_loglikelihood_uses_the_same_windows_as_lm_eval(
    define: Define, trained_model: TrainedModel, tmp_path: Path
) -> None:
    texts = ["why? grüße 12 " * 12, "the cat", ""]
    task = "output_type: loglikelihood_rolling\ndoc_to_text: ''\ndoc_to_target: text"
    config = define("texts", task, [{"text": text} for text in texts])
    results, details = evaluate(trained_model, write_requests(config), tmp_path)
    tokenizer = load_tokenizer(trained_model.tokenizer)
    ids = [tokenizer.end_id, *tokenizer.encode(texts[0])]
    assert 65 < len(ids) <= 129
    expected = logprob(trained_model, ids[:65], 64) + logprob(trained_model, ids[-65:], len(ids) - 65)
    assert details[0]["logprobs"] == pytest.approx([expected], abs=1e-4)
    entry, total = results["tasks"]["texts"], sum(record["logprobs"][0] for record in details)
    bits = entry["metrics"]["bits_per_byte"]
    assert bits["value"] == pytest.approx(-total / len("".join(texts).encode()) / math.log(2))
    assert "metric" not in entry
    assert "bits_per_byte" in entry["lower_is_better"]


def test_retried_lm_eval_job_reuses_saved_answers_without_querying_the_model(
    define: Define, trained_model: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = pieces_of(*Path(write_requests(define("pick", CHOICE, CHOICES))).glob("*.json*"))
    first, second = (trained_model.task(tmp_path / "job", requests=requests) for _ in range(2))
    jobs.run_answers(jobs.HarnessAnswersConfig(), first)
    monkeypatch.delattr(HarnessAnswerer, "records")
    second.attempt = "later"
    jobs.run_answers(jobs.HarnessAnswersConfig(), second)
    assert read_details(outputs(first, "answers")[0]) == read_details(outputs(second, "answers")[0])


def test_reasoning_is_removed_before_lm_eval_stop_strings_and_filters_apply(define: Define) -> None:
    config = define("sums", WRITE, SUMS, as_chat=True, shots={"*": 1}, limit=2)
    entry, details, prompts = scripted(config, "<think>Q: is it 7?</think>\n2 Q: 9")
    assert [record["scores"] for record in details] == [{"exact_match_number": value} for value in (0, 1)]
    assert entry["num_truncated_answers"] == 0
    assert prompts[0].count("<|start|>") == 4
    assert prompts[0].endswith("<|end|><|start|>user\n0 + 1?<|end|><|start|>assistant\n")
    entry, _, _ = scripted(replace(config, max_new_tokens=12), "<think>2 or 2 or 2</think>2")
    assert entry["metrics"]["exact_match_number"]["value"] == 0
    assert (entry["num_truncated_answers"], entry["num_unparsed_answers"]) == (2, 2)
    assert "within their reasoning" in entry["warnings"][0]


def test_lm_eval_results_have_the_default_system_prompt_of_the_chat_template(
    trained_model: TrainedModel, define: Define, tmp_path: Path
) -> None:
    template = tmp_path / "chat_template.jinja"
    template.write_text("<|start|>system\nBe kind.<|end|>" + TEMPLATE)
    model = replace(trained_model, tokenizer=(*trained_model.tokenizer, *pieces_of(template)))
    written = write_requests(define("sums", WRITE, SUMS, as_chat=True, limit=2))
    results, _ = evaluate(model, written, tmp_path / "work", num_shards=2)
    assert results["tasks"]["sums"]["system_texts"] == ["Be kind."]


def test_lm_eval_gen_prefix_prefills_the_assistant_turn(define: Define) -> None:
    _, _, prompts = scripted(define("sums", WRITE + "gen_prefix: It is", SUMS, as_chat=True), " 1")
    assert prompts[0] == "<|start|>user\n0 + 1?<|end|><|start|>assistant\nIt is"


def test_lm_eval_task_that_uses_partial_functions_is_scored_correctly(define: Define) -> None:
    rows = [{"question": "1 + 1?", "options": ["1", "2"], "answer": "B"}]
    task = built_in("mmlu_pro/_default_template_yaml") + "\nnum_fewshot: 0\nfewshot_split: null"
    entry, _, _ = scripted(define("pro", task, rows), "the answer is (B)")
    assert entry["metrics"][entry["metric"]]["value"] == 1


def test_custom_lm_eval_macro_f1_gets_a_paired_difference_and_standard_error(
    define: Define, tmp_path: Path
) -> None:
    (tmp_path / "tasks/labels.py").write_text(
        "from sklearn.metrics import f1_score\n"
        "def process(doc, results):\n"
        "    pair = (doc['answer'] == 'yes', results[0] == 'yes')\n"
        "    return {'acc': pair[0] == pair[1], 'macro_f1': pair}\n"
        "def macro_f1(items):\n"
        "    return f1_score(*zip(*items), average='macro')\n"
    )
    text = (
        "doc_to_text: question\ndoc_to_target: answer\nprocess_results: !function labels.process\n"
        "generation_kwargs: {until: ['Q:'], max_gen_toks: 6}\nmetric_list:\n"
        "  - {metric: acc, aggregation: mean, higher_is_better: true}\n"
        "  - {metric: macro_f1, aggregation: !function labels.macro_f1, higher_is_better: true}\n"
    )
    expected = np.arange(120) % 3 == 0
    rows = [{"question": f"{n}?", "answer": "yes" if is_yes else "no"} for n, is_yes in enumerate(expected)]
    config = define("labels", text, rows)
    scored = {answer: scripted(config, answer) for answer in ("yes", "no")}
    results = {name: {"tasks": {"labels": entry}, "groups": {}} for name, (entry, _, _) in scored.items()}
    comparison = compare_models(results, [(name, records) for name, (_, records, _) in scored.items()])
    _, gain = comparison.differences
    assert gain.metric == "macro_f1"

    def statistic(labels):
        share = labels.mean()  # a constant answer has the F1 2 p / (1 + p) on its label, and 0 on the other
        return (1 - share) / (2 - share) - share / (1 + share)

    reference = stats.bootstrap((expected,), statistic, n_resamples=2000, rng=np.random.default_rng(0))
    assert gain.difference == pytest.approx(statistic(expected))
    assert gain.stderr == pytest.approx(reference.standard_error, rel=0.2)  # of only 200 resamples


@pytest.mark.slow
def test_lm_eval_command_line_runs_with_the_tokenmill_model_backend(
    define: Define, trained_model: TrainedModel, tmp_path: Path
) -> None:
    define("pick", CHOICE, CHOICES)
    define("code", built_in("humaneval/humaneval.yaml"), CODE)
    checkpoint, tokenizer = Path(trained_model.checkpoint[0].url).parent, trained_model.tokenizer[0].url
    model = f"pretrained={checkpoint},tokenizer={tokenizer}"
    command = [
        sys.executable,
        "-m",
        "tokenmill.evaluation.harness",
        "--model",
        "tokenmill",
        "--model_args",
        model,
    ]
    command += [
        "--tasks",
        "pick,code",
        "--include_path",
        str(tmp_path / "tasks"),
        "--confirm_run_unsafe_code",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "acc_norm" in done.stdout
    assert "pass@1" in done.stdout


def test_lm_eval_task_with_several_samples_reports_mean_score_and_pass_at_k(define: Define) -> None:
    entry, _, _ = scripted(define("sums", WRITE, SUMS, num_samples=4, temperature=0.6), "1", "1", "2", "no")
    values = {name: metric["value"] for name, metric in entry["metrics"].items()}
    assert values == pytest.approx(
        {"exact_match_number": 3 / 16, "pass@2": (5 / 6 + 1 / 2) / 4, "pass@4": 0.5}
    )
    assert (entry["num_answers"], entry["num_unparsed_answers"]) == (16, 4)


@pytest.mark.skipif(sys.platform != "linux", reason="the sandbox needs Linux")
@pytest.mark.parametrize(
    ("as_chat", "reply", "score"),
    [
        (False, "    return 1\ndef two(", 1),
        (True, "Sure:\n```python\n# it\ndef one():\n    return 1\nprint(one())\n```", 1),
        (False, "    import os\n    return int('HARNESS_SECRET' in os.environ)", 0),
    ],
    ids=["base", "chat", "environment"],
)
def test_lm_eval_code_tasks_run_in_the_sandbox_and_require_permission(
    define: Define, monkeypatch: pytest.MonkeyPatch, as_chat: bool, reply: str, score: int
) -> None:
    monkeypatch.setitem(os.environ, "HARNESS_SECRET", "1")
    config = define("code", built_in("humaneval/humaneval_plus.yaml"), CODE, as_chat=as_chat, sandbox=ALLOWED)
    entry, _, _ = scripted(config, reply)
    assert entry["metrics"][entry["metric"]]["value"] == score
    assert entry["isolation"] == [Sandbox(ALLOWED).find_isolation()]
    with pytest.raises(ConfigError, match="not allowed"):
        write_requests(replace(config, sandbox=SandboxConfig()))


def test_long_context_task_is_scored_per_length_and_rejects_too_short_a_context(
    define: Define, tmp_path: Path
) -> None:
    (tmp_path / "tasks/lengths.py").write_text(
        "def score(doc, results):\n"
        "    return {'64': -1, str(doc['max_length']): float(results[0] == doc['answer'])}\n"
        "def mean(values):\n"
        "    return sum(v for v in values if v != -1) / sum(v != -1 for v in values)\n"
    )
    task = (
        "doc_to_text: question\ndoc_to_target: answer\nprocess_results: !function lengths.score\nmetric_list:"
    )
    task += "".join(
        f"\n  - {{metric: '{length}', aggregation: !function lengths.mean, higher_is_better: true}}"
        for length in (64, 128)
    )
    rows = [row | {"max_length": length} for length in (64, 128) for row in SUMS]
    config = define("long", task, rows, lengths=(64, 128), limit=3)
    entry, _, _ = scripted(config, "1")
    values = {name: metric["value"] for name, metric in entry["metrics"].items()}
    assert values == pytest.approx({"64": 0.5, "128": 1, "all_lengths": 2 / 3})
    assert entry["metric"] == "all_lengths"
    with pytest.raises(ConfigError, match="context is too short"):
        write_requests(replace(config, lengths=(), limit=0), context_tokens=100)


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        (WRITE, {"tasks": ("summs",)}, "did you mean 'sums'"),
        (WRITE, {"num_samples": 2}, "would make them all identical"),
        (WRITE.replace("max_gen_toks", "num_beams"), {}, "decoding options that tokenmill"),
        (WRITE + "unsafe_code: true", {"sandbox": ALLOWED}, "outside the sandbox"),
        (WRITE + "doc_to_image: question", {}, "images or audio"),
    ],
)
def test_invalid_lm_eval_task_options_are_rejected_before_any_job_starts(
    define: Define, text: str, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        write_requests(replace(define("sums", text, SUMS), **options))


def test_unavailable_lm_eval_data_set_raises_input_error(define: Define) -> None:
    config = define("far", WRITE + "custom_dataset: null\ndataset_kwargs: null\ndataset_path: no/where", [])
    with pytest.raises(InputError, match="cannot be fetched"):
        write_requests(config)


def test_item_table_shows_the_choice_that_lm_eval_scored(
    define: Define, trained_model: TrainedModel, tmp_path: Path
) -> None:
    results, records = evaluate(trained_model, write_requests(define("pets", CHOICE, CHOICES)), tmp_path)
    items = collect_items({"tiny": results}, [("tiny", records)])
    assert [item.right for item in items] == [[row["choices"][row["gold"]]] for row in CHOICES]
    assert {(item.metric, *item.choices) for item in items} == {
        ("accuracy_per_character", "sat", "on the mat")
    }
    scores = [item.answers["tiny"].score for item in items]
    assert scores == [float(item.answers["tiny"].texts == item.right) for item in items]
    assert sum(scores) / len(scores) == results["tasks"]["pets"]["metrics"]["accuracy_per_character"]["value"]
