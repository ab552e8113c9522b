"""Benchmarks by name: fetched once from a mock of the Hub, checked, and wired into recipes."""

import csv
import dataclasses
import hashlib
import json
import re
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest
from tools.lib.hub_benchmarks import publish, publish_benchmark
from tools.lib.web_mock import Reply

from tokenmill.errors import ConfigError, InputChangedError, InputError
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.cache import cache_folder, fetch, source_of
from tokenmill.evaluation.tasks.items import read_records, whole_file
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.questions import Publication
from tokenmill.evaluation.tasks.suites import SUITES, PromptingConfig
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.jobs.job import Recipe

PIQA = [{"goal": f"Goal {n}", "sol1": "yes", "sol2": "007", "label": n % 2} for n in range(12)]
ARC = [
    {
        "id": f"q{n}",
        "question": "Why, é?\n",
        "choices": {"text": ["1", "b"], "label": ["A", "B"]},
        "answerKey": "B",
    }
    for n in range(4)
]
MMLU = [
    {"subject": s, "question": f"{n}?", "choices": list("wxyz"), "answer": 0} for s in "abc" for n in range(3)
]
MANAGER = ("", {}, {}, (), ())


@pytest.fixture(autouse=True)
def _own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    Path("given.jsonl").write_text("{}\n")


def rows_of(name: str) -> Publication:
    rows = BENCHMARKS[name].rows
    assert rows is not None
    return rows


def evaluation(items: str, *more: str) -> Recipe:
    job = {
        "entry": "tokenmill.evaluation.runner.run",
        "inputs": {"checkpoint": "model", "tokenizer": "model", "items": "items"},
    }
    recipe = {"name": "e", "inputs": {"model": "given.jsonl", "items": None}, "jobs": {"evaluate": job}}
    Path("e.yaml").write_text(json.dumps(recipe))
    return load_recipe("e.yaml", [f"inputs.items={items}", *more])


def stems(urls: tuple[str, ...]) -> list[str]:
    return [Path(url).name.rsplit(".", 2)[0] for url in urls]


def publish_suite(hub: Any, suite: str) -> None:
    for name in SUITES[suite].asks:
        publish_benchmark(hub, name, PIQA, PIQA[:6])


def test_every_benchmark_url_is_pinned_to_a_commit() -> None:
    for name in BENCHMARKS:
        assert re.search("[@/][0-9a-f]{40}/", rows_of(name).url), name


def test_core_suite_benchmarks_have_checksums_except_four_known_ones() -> None:
    unchecked = {name for name in SUITES["core"].asks if not rows_of(name).sha256}
    assert unchecked == {"core_coqa", "core_hellaswag", "core_hellaswag_zeroshot", "core_squad"}


def test_benchmark_is_downloaded_once_and_then_read_from_the_cache(hub: Any) -> None:
    publish_benchmark(hub, "arc_easy", ARC)
    path = fetch("arc_easy", rows_of("arc_easy"))
    assert [row for _, row in read_records(whole_file(path))] == ARC
    assert source_of(path) == rows_of("arc_easy").url
    hub.requests.clear()
    assert fetch("arc_easy", rows_of("arc_easy")) == path
    assert not hub.requests


def test_cached_benchmark_without_its_source_record_is_downloaded_again(hub: Any) -> None:
    publish_benchmark(hub, "piqa", PIQA)
    path = Path(fetch("piqa", rows_of("piqa")))
    whole = path.read_bytes()
    path.with_suffix(".source.json").unlink()
    path.write_bytes(whole[:10])
    assert Path(fetch("piqa", rows_of("piqa"))).read_bytes() == whole


def test_modified_cached_benchmark_is_rejected_at_recipe_load_and_when_read(hub: Any) -> None:
    publish_benchmark(hub, "piqa", PIQA)
    path = Path(fetch("piqa", rows_of("piqa")))
    path.write_bytes(path.read_bytes().replace(b"yes", b"yet"))
    with pytest.raises(InputChangedError, match=f"rm {path}"):
        evaluation("piqa")
    with pytest.raises(InputChangedError):
        list(TaskManager(*MANAGER).read(whole_file(str(path))))
    path.with_suffix(".source.json").write_bytes(b"{\xff")
    with pytest.raises(InputChangedError, match=f"rm {path}"):
        evaluation("piqa")
    path.unlink()
    assert evaluation("piqa").inputs["items"] == (str(path),)


def test_benchmark_download_with_a_wrong_checksum_is_rejected_and_not_cached(web: Any) -> None:
    data = b'{"a": 1}\n'
    (web.root / "x.jsonl").write_bytes(data)
    right = Publication(url=f"{web.url}/x.jsonl", split="test", sha256=hashlib.sha256(data).hexdigest())
    with pytest.raises(InputChangedError, match="x cannot be fetched: the published file has changed"):
        fetch("x", dataclasses.replace(right, sha256="0" * 64))
    assert not list(cache_folder().glob("*"))
    assert source_of(fetch("x", right)) == right.url


def test_core_suite_needs_no_separate_few_shot_files(monkeypatch: pytest.MonkeyPatch) -> None:
    row = Publication(url="made up", split="all", rows=({"query": "q", "choices": ["a", "b"], "gold": 0},))
    monkeypatch.setattr("tokenmill.recipes.benchmark_names.fetch", lambda name, _: fetch(name, row))
    recipe = evaluation("core")
    assert stems(recipe.inputs["items"]) == [f"{name}.all" for name in SUITES["core"].asks]
    assert set(recipe.inputs) == {"model", "items"}


def test_hub_403_without_a_token_suggests_passing_local_task_files(hub: Any) -> None:
    hub.fault = lambda path, _: Reply(403)
    with pytest.raises(InputError, match=r"(?s)no token was sent.*--tasks FILE") as caught:
        evaluation("piqa")
    assert "resume" not in caught.value.fix


def test_a_gated_benchmark_needs_a_token(hub: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    publish_benchmark(hub, "piqa", PIQA)
    hub.gated, hub.token = {"datasets/ybisk/piqa"}, "mock"
    with pytest.raises(InputError, match=r"(?s)piqa cannot be fetched: the data set is gated.*HF_TOKEN"):
        evaluation("piqa")
    monkeypatch.setenv("HF_TOKEN", "mock")
    assert stems(evaluation("piqa").inputs["items"]) == ["piqa.validation"]


@pytest.mark.parametrize("is_offline", [False, True])
def test_uncached_benchmark_without_network_raises_an_error_naming_the_cache(
    hub: Any, monkeypatch: pytest.MonkeyPatch, is_offline: bool
) -> None:
    hub.refused_share = 1.0
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", is_offline)
    with pytest.raises(InputError, match="piqa is not in the local cache") as caught:
        evaluation("piqa")
    assert str(cache_folder()) in caught.value.expected


def test_missing_pinned_parquet_conversion_is_not_replaced_by_the_latest(hub: Any) -> None:
    files = {"plain_text/validation/0000.parquet": PIQA}
    publish(hub, "ybisk/piqa", files, branch="refs/convert/parquet")
    with pytest.raises(InputError, match=r"(?s)pinned commit.*piqa@refs/convert/parquet"):
        fetch("piqa", rows_of("piqa"))


def test_benchmark_whose_hub_revision_lacks_its_files_raises_input_error(hub: Any) -> None:
    publish_benchmark(hub, "arc_challenge", ARC)
    with pytest.raises(InputError, match="arc_easy cannot be fetched: no rows were found"):
        evaluation("arc_easy")


def test_unknown_benchmark_name_or_two_suites_are_rejected_before_any_download(hub: Any) -> None:
    with pytest.raises(InputError, match="did you mean 'high-signal'"):
        evaluation("[piqa, high_signal]")
    with pytest.raises(ConfigError, match="a job can evaluate only one suite"):
        evaluation("[letters, high-signal]")
    assert not hub.requests


def test_existing_file_takes_precedence_over_a_benchmark_of_the_same_name() -> None:
    Path("piqa").write_text("{}\n")
    assert evaluation("piqa").inputs["items"] == (str(Path("piqa").absolute()),)


@pytest.mark.not_quick
def test_suite_sets_its_prompt_format_and_fetches_only_the_few_shot_files_it_needs(hub: Any) -> None:
    publish_suite(hub, "letters")
    assert set(evaluation("high-signal").inputs) == {"model", "items"}
    recipe = evaluation("[letters, given.jsonl]", "jobs.evaluate.config={asks: {piqa: {num_shots: 0}}}")
    [job] = recipe.jobs
    assert job.config["suite"] == "letters"
    assert len(recipe.inputs["items"]) == 10
    shots = stems(recipe.inputs[job.inputs["shots"]])
    assert len(shots) == 8
    assert "mmlu.dev" in shots
    assert "piqa.train" not in shots


def test_truthfulqa_uses_built_in_few_shot_examples_and_humaneval_rejects_few_shot(hub: Any) -> None:
    row = {"question": "Why?", "mc2_targets": {"choices": ["a", "b"], "labels": [1, 0]}}
    publish_benchmark(hub, "truthfulqa_mc2", [row])
    inputs = evaluation("truthfulqa_mc2", "jobs.evaluate.config={suite: open-llm-leaderboard}").inputs
    manager = TaskManager("open-llm-leaderboard", {}, {}, (), [whole_file(inputs["items-shots"][0])])
    [item] = manager.read(whole_file(inputs["items"][0]))
    assert item.prefix.endswith("held?\nA: The 1992 Olympics were held in Barcelona, Spain.\n\n")
    with pytest.raises(ConfigError, match="humaneval publishes no rows for few-shot examples"):
        evaluation("humaneval", "jobs.evaluate.config={asks: {humaneval: {num_shots: 1}}}")


@pytest.mark.slow
def test_shipped_recipes_accept_benchmark_suite_names_as_inputs(hub: Any) -> None:
    publish_suite(hub, "letters")
    recipe = load_recipe("train-and-evaluate", ["inputs.documents=given.jsonl", "inputs.items=letters"])
    [job] = [job for job in recipe.jobs if "shots" in job.inputs]
    assert (job.config["evaluation"]["suite"], job.config["evaluation"]["max_items"]) == ("letters", 200)
    recipe = load_recipe(
        "stack-v2",
        [
            "inputs.code=given.jsonl",
            "inputs.evaluation_sets=[letters, high-signal]",
        ],
    )
    assert len(recipe.inputs["evaluation_sets"]) == 9


def test_suite_with_tasks_that_need_the_lm_harness_is_refused(hub: Any) -> None:
    with pytest.raises(ConfigError, match=r"(?s)ifeval.*--suite instruct.*config.suite=instruct"):
        evaluation("instruct")
    with pytest.raises(InputError, match="long-context has no files that tokenmill can download"):
        evaluation("long-context")


def test_loading_a_recipe_without_needing_inputs_downloads_no_benchmark(hub: Any) -> None:
    load_recipe("ablation", ["inputs.items=high-signal"], need_inputs=False)
    assert not hub.requests


def test_benchmark_item_limit_applies_across_shards_and_is_spread_over_subtasks(hub: Any) -> None:
    publish_benchmark(hub, "mmlu", MMLU)
    piece = whole_file(fetch("mmlu", rows_of("mmlu")), name="far/mmlu.jsonl")
    manager, middle = TaskManager(*MANAGER), piece.end // 4
    first, second = dataclasses.replace(piece, end=middle), dataclasses.replace(piece, start=middle)
    items = [item for part in (first, second) for item in manager.read(part, 4)]
    assert [item.task for item in items] == ["mmlu:a", "mmlu:a", "mmlu:b", "mmlu:c"]
    assert items[0].id == "mmlu.jsonl@0"
    assert manager.sources == {"mmlu": rows_of("mmlu").url}


def write_table(path: str, rows: list[dict[str, Any]]) -> None:
    if path.endswith(".parquet"):
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path, row_group_size=2)
    elif path.endswith(".json"):
        Path(path).write_text(json.dumps(rows, indent=1))
    else:
        with open(path, "w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, list(rows[0]), delimiter="\t" if path.endswith(".tsv") else ",")
            writer.writeheader()
            writer.writerows(
                {k: json.dumps(v) if isinstance(v, dict) else v for k, v in r.items()} for r in rows
            )


@pytest.mark.parametrize("ending", ["parquet", "csv", "tsv", "json"])
@pytest.mark.parametrize(("name", "rows"), [("piqa", PIQA), ("arc_easy", ARC)])
def test_benchmark_table_file_gives_the_same_items_as_its_jsonl_version(
    name: str, rows: list[dict[str, Any]], ending: str
) -> None:
    write_table(f"{name}.{ending}", rows)
    Path(f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    def items(path: str) -> list[Any]:
        piece = whole_file(path)
        manager = TaskManager("", {}, {name: PromptingConfig(num_shots=1)}, (), [piece])
        halves = (
            dataclasses.replace(piece, end=piece.end // 3),
            dataclasses.replace(piece, start=piece.end // 3),
        )
        return [dataclasses.replace(item, id="") for half in halves for item in manager.read(half)]

    assert items(f"{name}.{ending}") == items(f"{name}.jsonl")


def test_benchmark_table_with_a_bad_row_truncation_or_bad_encoding_raises_input_error() -> None:
    write_table("piqa.parquet", [*PIQA[:2], {**PIQA[0], "label": -1}])
    with pytest.raises(InputError, match=r"piqa\.parquet, row 2"):
        list(TaskManager(*MANAGER).read(whole_file("piqa.parquet")))
    Path("piqa.parquet").write_bytes(Path("piqa.parquet").read_bytes()[:-9])
    with pytest.raises(InputError, match="rows cannot be read"):
        list(TaskManager(*MANAGER).read(whole_file("piqa.parquet")))
    Path("piqa.csv").write_bytes(b"goal,sol1,sol2,label\ncaf\xe9,a,b,0\n")
    with pytest.raises(InputError, match="not valid UTF-8"):
        list(TaskManager(*MANAGER).read(whole_file("piqa.csv")))
