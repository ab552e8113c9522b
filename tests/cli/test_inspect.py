import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.backends.local import LocalExecutor
from tokenmill.cli import app
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.jobs.job import Job, Recipe, Sharding

GOOD = "The words of that page have a meaning. " * 20


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A run whose only job keeps 30 documents of two domains and drops 12."""
    folder = tmp_path_factory.mktemp("inspected")
    path = folder / "in.jsonl"
    rows = [
        {
            "id": str(i),
            "text": f"{GOOD} Number {i}." if i % 7 < 5 else f"Short {i}.",
            "url": f"http://www.h{i % 2}.org/{i}",
        }
        for i in range(42)
    ]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    config = {"blocks": [{"kind": "gopher_quality"}]}
    job = Job(
        name="filter",
        entry="tokenmill.data.pipeline.run",
        config=config,
        inputs={"source": "texts"},
        sharding=Sharding(target_bytes=10_000),
    )
    recipe = Recipe(name="r", inputs={"texts": (str(path),)}, jobs=(job,))
    run_recipe(recipe, str(folder / "run"), LocalExecutor())
    return str(folder / "run")


def say(*words: str) -> tuple[int, str]:
    result = CliRunner().invoke(app, ["inspect", *words])
    return result.exit_code, result.output


def test_inspect_page_shows_kept_and_dropped_documents(run_dir: str) -> None:
    code, text = say(run_dir, "--json", "--documents", "3")
    assert code == 0
    value = json.loads(text)
    domains = value["jobs"][0]["domains"]
    assert {name: (one["kept"], one["dropped"]) for name, one in domains.items()} == {
        "h0.org": (15, 6),
        "h1.org": (15, 6),
    }
    page = Path(value["page"]).read_text()
    assert page.count("<article>") == 2 * 2 * 3
    assert "gopher_quality: too_few_words" in page
    assert Path(value["page"]).read_text() == (say(run_dir, "--documents", "3"), page)[1]


def test_inspect_search_builds_its_index_once_and_reuses_it(run_dir: str) -> None:
    code, text = say(run_dir, "filter", "--search", "number AND 15", "--json")
    assert code == 0
    value = json.loads(text)
    assert value["matches"] == 1
    assert [hit["id"] for hit in value["hits"]] == ["15"]
    (index,) = (Path(run_dir) / "inspect").iterdir()
    made = index.stat().st_mtime_ns
    code, text = say(run_dir, "filter", "--search", "short", "--limit", "2")
    assert code == 0
    assert "12 documents match" in text
    assert "dropped by gopher_quality" in text
    assert index.stat().st_mtime_ns == made


def test_inspect_explains_a_missing_or_unknown_job_and_an_invalid_query(run_dir: str) -> None:
    code, reported = say(run_dir, "--search", "x")
    assert code == 1
    assert re.search(r"expected: a job: .*\bfilter\b", reported)
    assert f"tokenmill inspect {run_dir} filter --search WORD" in reported
    assert "no such job" in say(run_dir, "filtr")[1] or "unknown" in say(run_dir, "filtr")[1]
    assert "cannot be parsed" in say(run_dir, "filter", "--search", "((")[1]


def test_inspect_refuses_limit_without_search(run_dir: str) -> None:
    result = CliRunner().invoke(app, ["inspect", run_dir, "-n", "3"])
    assert (result.exit_code, "--limit applies only to the hits" in result.stderr) == (1, True)


def test_inspect_page_shows_lines_removed_by_line_deduplication(tmp_path: Path) -> None:
    texts = [f"Share <this> page.\nLine {number}." for number in range(5)]
    (tmp_path / "in.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    job = Job(
        name="lines",
        entry="tokenmill.data.dedup.bloom.run_filter",
        config={"bloom": {"unit": "lines", "expected_items": 100}},
        inputs={"documents": "texts"},
        sharding=Sharding(mode="whole"),
    )
    recipe = Recipe(name="r", inputs={"texts": (str(tmp_path / "in.jsonl"),)}, jobs=(job,))
    run_recipe(recipe, str(tmp_path / "run"), LocalExecutor())
    code, text = say(str(tmp_path / "run"), "--json")
    assert code == 0
    page = Path(json.loads(text)["page"]).read_text()
    assert "Removed lines" in page
    assert re.search(r"Share &lt;this&gt; page\.</td>\s*<td[^>]*>4</td>", page)
    assert "Kept documents" not in page


def test_inspect_shows_tokenized_documents_after_the_run_folder_is_moved(tmp_path: Path) -> None:
    (tmp_path / "in.jsonl").write_text(json.dumps({"text": GOOD}) + "\n")
    tokenizer = Job(
        name="tokenizer",
        entry="tokenmill.data.tokenize.run_train",
        config={"vocab_size": 260},
        inputs={"documents": "texts"},
        sharding=Sharding(mode="whole"),
    )
    tokens = Job(
        name="tokens",
        entry="tokenmill.data.tokenize.run",
        inputs={"documents": "texts", "tokenizer": "tokenizer.tokenizer"},
        sharding=Sharding(over="documents"),
    )
    recipe = Recipe(name="r", inputs={"texts": (str(tmp_path / "in.jsonl"),)}, jobs=(tokenizer, tokens))
    run_recipe(recipe, str(tmp_path / "run"), LocalExecutor())
    (tmp_path / "run").rename(tmp_path / "moved")
    (tmp_path / "in.jsonl").unlink()
    code, text = say(str(tmp_path / "moved"))
    assert code == 0, text
    assert ".tokens, document 0" in (tmp_path / "moved/inspect.html").read_text()


def test_search_does_not_take_the_index_of_evaluation_items_for_its_own(tmp_path: Path) -> None:
    path = tmp_path / "exam.jsonl"
    path.write_text(json.dumps({"question": GOOD}))
    entry = "tokenmill.data.decontaminate_jobs.run_index"
    config = {"ngram_words": 5}
    job = Job(
        name="items", entry=entry, config=config, inputs={"items": "exam"}, sharding=Sharding(mode="whole")
    )
    run_recipe(
        Recipe(name="r", inputs={"exam": (str(path),)}, jobs=(job,)), str(tmp_path / "run"), LocalExecutor()
    )
    assert "the run has no documents to search" in say(str(tmp_path / "run"), "--search", "page")[1]
