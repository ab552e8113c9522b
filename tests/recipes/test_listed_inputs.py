"""A list of outputs as one input: two cleaned sources and a recipe input, deduplicated and tokenized."""

import csv
import json
import random
import shutil
from pathlib import Path

import pytest
import yaml
from run_folders import outputs
from tools.faults.removal.search import find_traces
from typer.testing import CliRunner

import tokenmill
from tokenmill import recipes
from tokenmill.api.training_summary.routes import list_routes
from tokenmill.cli import app
from tokenmill.data.publishing.history import read_result_history
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.forecast import Forecast
from tokenmill.operations.funnel import remaining_shares
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.shards import TokenShard

RECIPE = """\
name: corpus
inputs: {articles: null, posts: null, extra: []}
jobs:
  news:
    entry: tokenmill.data.pipeline.run
    inputs: {source: articles}
    config: {blocks: [{kind: where, condition: score >= 1}]}
    sharding: {target_bytes: 3000}
  forum:
    entry: tokenmill.data.pipeline.run
    inputs: {source: posts}
    config: {reader: {text_key: body}, blocks: [{kind: regex, pattern: spam}]}
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: [news.documents, forum.documents, extra]}
  buckets:
    entry: tokenmill.data.dedup.minhash.run_buckets
    inputs: {signatures: signatures.signatures}
    sharding: {mode: count, count: 1}
  clusters:
    entry: tokenmill.data.dedup.minhash.run_clusters
    inputs: {pairs: buckets.pairs, signatures: signatures.signatures}
    sharding: {mode: whole}
  dedup:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: [news.documents, forum.documents, extra], clusters: clusters.clusters}
    config: {reader: {input: documents}}
    sharding: {over: documents, target_bytes: 3000}
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: dedup.documents}
    config: {vocab_size: 300}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: dedup.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.0}
    sharding: {over: documents}
"""
ALL = "news-and-forum-and-extra"
SECRET = "Quillon Vantry lives at the old mill"
WORDS = [f"{first}{second}" for first in ("ba", "do", "ki", "lu", "me", "no") for second in "rstnlmkp"]
SEEDS = {"news": range(20), "forum": range(15, 30), "extra": range(25, 35)}
"""Equal seeds give equal texts, so each source repeats five texts of the source before it."""
KEPT = list(range(1, 35))
"""One document of each seed; the block where drops the first."""


def make_text(seed: int) -> str:
    return " ".join(random.Random(seed).choices(WORDS, k=60)) + (f" {SECRET}" if seed == 27 else "")


@pytest.fixture(scope="module")
def command(tmp_path_factory):
    """The recipe's file, and the overrides that give its inputs."""
    folder = tmp_path_factory.mktemp("sources")
    (folder / "corpus.yaml").write_text(RECIPE)
    for name in ("news", "extra"):
        rows = ({"id": f"{name}-{seed}", "text": make_text(seed), "score": seed} for seed in SEEDS[name])
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    with (folder / "forum.csv").open("w", newline="") as file:
        rows = [(f"forum-{seed}", make_text(seed)) for seed in SEEDS["forum"]]
        csv.writer(file).writerows([("id", "body"), *rows])
    paths = {"articles": "news.jsonl", "posts": "forum.csv", "extra": "extra.jsonl"}
    return str(folder / "corpus.yaml"), [f"inputs.{name}={folder / path}" for name, path in paths.items()]


@pytest.fixture(scope="module")
def finished(command, tmp_path_factory):
    run = tmp_path_factory.mktemp("finished") / "run"
    start(command, run)
    return run


def invoke(*words, code=0):
    result = CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def start(command, run, *options, executor="local", code=0):
    recipe, overrides = command
    settings = [f"--set={override}" for override in overrides]
    return invoke("run", recipe, "--run-dir", run, "--executor", executor, *settings, *options, code=code)


def read_ids(run: Path, job: str) -> list[str]:
    return [document.id for document in tokenmill.read_documents(f"{run}:{job}.documents")]


def read_seeds(run: Path) -> list[int]:
    return sorted(int(name.partition("-")[2]) for name in read_ids(run, "dedup"))


def count_tokenized(run: Path) -> int:
    folder = folders_of(str(run))["tokens"]
    paths = [output["path"] for output in folder.manifest()["outputs"] if output["name"].startswith("train/")]
    return sum(len(TokenShard(folder.at(path))) for path in paths)


def load(command, *overrides):
    recipe = recipes.load_recipe(command[0], [*command[1], *overrides])
    return {job.name: job for job in recipe.in_order()}


def test_jobs_with_equal_input_lists_share_one_concatenation_job(command):
    jobs = load(command, "jobs.read-extra.config.reader.text_key=body")
    assert jobs["signatures"].inputs["documents"] == jobs["dedup"].inputs["documents"] == f"{ALL}.documents"
    assert list(jobs[ALL].inputs.values()) == ["news.documents", "forum.documents", "read-extra.documents"]
    assert jobs["read-extra"].config["reader"]["text_key"] == "body"


def test_empty_optional_input_is_dropped_from_input_list(command):
    assert load(command, "inputs.extra=[]")["dedup"].inputs["documents"] == "news-and-forum.documents"


def test_input_list_of_one_output_equals_naming_that_output_directly(command):
    key = "jobs.tokens.inputs.documents"
    assert load(command, f"{key}=[dedup.documents]") == load(command)


def test_order_of_input_list_changes_job_identity(command, tmp_path):
    def identify(listed):
        recipe = recipes.load_recipe(command[0], [*command[1], f"jobs.tokenizer.inputs.documents={listed}"])
        return lay_out(recipe, str(tmp_path))["tokenizer"].identity

    assert identify("[news.documents, news.rejected]") != identify("[news.rejected, news.documents]")


def test_forecast_input_size_is_sum_of_all_listed_inputs(command, tmp_path):
    forecast = Forecast(lay_out(recipes.load_recipe(*command), str(tmp_path)))
    total = sum(forecast.size(name).outputs["documents"] for name in ("news", "forum", "read-extra"))
    assert forecast.size("signatures").input_bytes == pytest.approx(total)


def test_sweep_over_listed_job_copies_the_concatenation_job(command):
    jobs = load(command, "sweep={jobs.forum.config.blocks.0.pattern: [a, b]}")
    copies = [job for job in jobs.values() if job.kind.role == "concatenation"]
    assert len({job.inputs["forum"] for job in copies}) == 2
    assert len({job.inputs["news"] for job in copies}) == 1


def test_wildcard_in_input_list_matches_all_copies_of_swept_job(command, tmp_path):
    values = yaml.safe_load(RECIPE)
    gathering = {"entry": "tokenmill.data.pipeline.run", "inputs": {"source": ["news-*.documents"]}}
    values["jobs"] = {"news": values["jobs"]["news"], "all": gathering}
    values["sweep"] = {"jobs.news.sharding.target_bytes": [1000, 2000]}
    (tmp_path / "swept.yaml").write_text(yaml.safe_dump(values))
    jobs = load((str(tmp_path / "swept.yaml"), command[1]))
    copies = [name for name, job in jobs.items() if job.inputs == {"source": "articles"}]
    assert list(jobs["news-and-others"].config["inputs"]) == copies
    assert len(copies) == 2


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("tokens.inputs.documents=[]", "the list of sources is empty"),
        ("tokens.inputs.documents=[news.documents, news.documents]", "a source twice"),
        ("tokens.inputs.documents=[news.documents, [extra]]", "is not a name"),
        ("tokens.inputs.documents=[news, forum]", "as in news.documents"),
        ("tokens.inputs.documents=[news.documents, froum.documents]", "did you mean 'forum'"),
        ("tokens.inputs.documents=[news.documents, forum.document]", "did you mean 'documents'"),
        ("tokens.inputs.documents=[news.documents, tokens.train]", "in its mixture"),
        ("tokenizer.inputs.documents=[news.documents, signatures.signatures]", "which holds numbers"),
        ("tokens.inputs.tokenizer=[articles, posts]", "give that input a list of paths"),
        ("read-posts.resources.cpus=2", "unknown job"),
    ],
)
def test_invalid_input_list_is_refused_with_its_config_key(command, override, message):
    with pytest.raises(ConfigError, match=message) as caught:
        load(command, f"jobs.{override}")
    assert f"jobs.{override.partition('=')[0]}" in caught.value.where


def test_skipped_job_in_input_list_forwards_job_output_but_not_recipe_input(command, tmp_path):
    values = yaml.safe_load(RECIPE)
    values["jobs"]["forum"] |= {"when": False, "inputs": {"documents": "news.rejected"}}
    (tmp_path / "optional.yaml").write_text(yaml.safe_dump(values))
    assert load((str(tmp_path / "optional.yaml"), command[1]))[ALL].inputs["forum"] == "news.rejected"
    values["jobs"]["forum"]["inputs"] = {"documents": "posts"}
    (tmp_path / "paths.yaml").write_text(yaml.safe_dump(values))
    with pytest.raises(ConfigError, match="name posts in the list"):
        load((str(tmp_path / "paths.yaml"), command[1]))


def test_share_of_remaining_documents_is_tracked_through_concatenation_job():
    def row(name, num_read, num_kept):
        return {"name": name, "blocks": [{"documents_in": num_read, "documents": num_kept}]}

    both = {"name": "both", "inputs": {"a": "a.documents", "b": "b.documents"}}
    jobs = [{"name": "a"}, {"name": "b"}, both | {"kind": {"role": "concatenation"}}]
    jobs.append({"name": "last", "inputs": {"documents": "both.documents"}})
    shares = remaining_shares([row("a", 100, 20), row("b", 100, 80), row("last", 100, 50)], jobs)
    assert shares[-1] == (0.5, 0.25)


@pytest.mark.not_quick
def test_listed_inputs_are_read_in_order_and_deduplicated_without_being_copied(finished):
    assert read_ids(finished, ALL) == [f"{name}-{seed}" for name in SEEDS for seed in SEEDS[name] if seed]
    assert read_seeds(finished) == KEPT
    assert count_tokenized(finished) == len(KEPT)
    assert not list(Path(folders_of(str(finished))[ALL].url).glob("data/**/*.zst"))
    invoke("verify", finished)


@pytest.mark.not_quick
def test_input_list_skips_the_test_split_of_a_dataset(command, tmp_path):
    (tmp_path / "data").mkdir()
    for split in ("train", "test"):
        row = {"id": f"{split}-99", "text": "A text."}
        (tmp_path / "data" / f"{split}.jsonl").write_text(json.dumps(row) + "\n")
    start(command, tmp_path / "run", "--set", f"inputs.extra={tmp_path}/data")
    assert read_ids(tmp_path / "run", "read-extra") == ["train-99"]


@pytest.mark.not_quick
@pytest.mark.parametrize("given", [["first"], ["first", "second"]])
def test_text_column_flag_applies_to_every_listed_input(given, tmp_path):
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"documents": ["first", "second"]}}
    values = {"name": "both", "inputs": {"first": None, "second": []}, "jobs": {"all": job}}
    (tmp_path / "both.yaml").write_text(yaml.safe_dump(values))
    for name in given:
        (tmp_path / f"{name}.csv").write_text(f"id,title,body\n{name},A title,A text.\n")
    inputs = [f"inputs.{name}={tmp_path}/{name}.csv" for name in given]
    start((tmp_path / "both.yaml", inputs), tmp_path / "run", "--text-column", "title", "body")
    documents = tokenmill.read_documents(f"{tmp_path}/run:all.documents")
    assert [(row.id, row.text) for row in documents] == [(name, "A title\nA text.") for name in given]


@pytest.mark.not_quick
def test_provenance_names_source_file_of_every_listed_input(finished):
    folder = folders_of(str(finished))["dedup"]
    files = ["news.jsonl", "forum.csv", "extra.jsonl"]
    assert [Path(origin.name).name for origin in read_result_history(folder, "documents").origins] == files
    assert [Path(route.name).name for route in list_routes(folder, "documents")] == files


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["processes", "slurm"])
def test_run_resumed_after_listed_input_failed_gives_identical_output(
    executor, command, finished, tmp_path, request
):
    if executor == "slurm":
        request.getfixturevalue("fake_slurm")
    blocks = "jobs.read-extra.config.blocks"
    typo = f"{blocks}=[{{kind: where, condition: scroe > 1}}]"
    output = start(command, tmp_path / "run", "--set", typo, executor=executor, code=1)
    assert "a file has no column 'scroe'" in output
    invoke("resume", tmp_path / "run", "--set", f"{blocks}=[]")
    assert outputs(tmp_path / "run") == outputs(finished)


@pytest.mark.slow
def test_repeat_reusing_one_listed_source_gives_identical_output(finished, tmp_path):
    invoke("repeat", finished, "--reuse", "news", "--run-dir", tmp_path / "again", "--executor", "local")
    assert outputs(tmp_path / "again").items() <= outputs(finished).items()
    assert read_seeds(tmp_path / "again") == KEPT


@pytest.mark.slow
def test_remove_erases_text_from_listed_sources_and_downstream_outputs(finished, tmp_path):
    run = Path(shutil.copytree(finished, tmp_path / "run", symlinks=True))
    invoke("remove", run, "--text", SECRET, "--yes")
    assert not find_traces(run, [SECRET])
    assert read_seeds(run) == [seed for seed in KEPT if seed != 27]
    assert count_tokenized(run) == len(KEPT) - 1
    invoke("verify", run)


@pytest.mark.not_quick
def test_sources_freed_by_release_flag_are_recomputed_without_removed_documents(command, finished, tmp_path):
    # With --release, the results are the same, but the documents of the listed sources are deleted.
    run = tmp_path / "run"
    start(command, run, "--release")
    assert outputs(run) == outputs(finished)
    folders = folders_of(str(run))
    for name in ("news", "forum", "read-extra", ALL):
        assert "documents" in released_ports(folders[name].url)
        assert not list(Path(folders[name].url).glob("data/documents/**/*.zst"))

    # Remove a document, then change the dedup job so that the sources must be computed again.
    invoke("remove", run, "--text", SECRET, "--yes")
    start(command, run, "--release", "--set", "jobs.dedup.config.writer.level=4")
    assert read_seeds(run) == [seed for seed in KEPT if seed != 27]
    invoke("verify", run)


@pytest.mark.slow
def test_release_flag_keeps_listed_sources_that_are_the_final_documents(command, tmp_path):
    values = yaml.safe_load(RECIPE)
    values["jobs"] = {name: values["jobs"][name] for name in ("news", "forum", "tokenizer")}
    values["jobs"]["tokenizer"]["inputs"]["documents"] = ["news.documents", "forum.documents"]
    (tmp_path / "short.yaml").write_text(yaml.safe_dump(values))
    start((tmp_path / "short.yaml", command[1]), tmp_path / "run", "--release")
    assert len(list(tokenmill.read_documents(str(tmp_path / "run")))) == 19 + 15
