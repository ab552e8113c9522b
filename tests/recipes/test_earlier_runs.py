"""``inputs.earlier``: a run continues the corpus of finished runs."""

import json
import random
import shutil
from types import SimpleNamespace

import pytest
from tools.faults.removal.search import find_traces
from typer.testing import CliRunner

import tokenmill
from tokenmill import recipes
from tokenmill.api.saved_command import load_for_run
from tokenmill.cli import app
from tokenmill.data.removal_rules.record import read_removals
from tokenmill.errors import ConfigError, InputChangedError, InputError
from tokenmill.recipes.corpus.earlier import _refuse_forgotten_languages
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.reading import folders_of

RECIPE = """\
name: corpus
inputs: {crawl: null, tokenizer: [], earlier: []}
jobs:
  read: {entry: tokenmill.data.pipeline.run, inputs: {source: crawl}}
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: read.documents}
    keep: [signatures]
  buckets:
    entry: tokenmill.data.dedup.minhash.run_buckets
    inputs: {signatures: signatures.signatures}
    sharding: {mode: count, count: 3}
  clusters:
    entry: tokenmill.data.dedup.minhash.run_clusters
    inputs: {pairs: buckets.pairs, signatures: signatures.signatures}
    sharding: {mode: whole}
  dedup:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: read.documents, clusters: clusters.clusters}
    sharding: {over: documents}
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: dedup.documents}
    config: {vocab_size: 300}
    sharding: {mode: whole}
"""
CRAWLS = {"one": "a b b c", "two": "a d d e", "three": "c e f"}
"""The stories of each crawl. Copies of a story differ in their last word."""


def story(name, ending):
    rng = random.Random(name)
    return " ".join([name, *("".join(rng.choices("abcdefgh", k=6)) for _ in range(300)), ending])


def write_crawl(path, stories):
    rows = [
        {
            "id": f"{path.stem}-{number}",
            "url": f"https://{name}.test/",
            "text": story(name, path.stem + "x" * number),
        }
        for number, name in enumerate(stories.split())
    ]
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def stories_of(run):
    return sorted(each.text.split()[0] for each in tokenmill.read_documents(run))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Three runs, each with the one before as its earlier run, over a folder of files that grows."""
    folder = tmp_path_factory.mktemp("earlier")
    (folder / "corpus.yaml").write_text(RECIPE)
    earlier = []
    for name, stories in CRAWLS.items():
        write_crawl(folder / f"crawl/{name}.jsonl", stories)
        overrides = [f"inputs.crawl={folder}/crawl", *earlier]
        tokenmill.run(folder / "corpus.yaml", folder / name, overrides, executor="local", release=True)
        earlier = [f"inputs.earlier={folder / name}"]
    write_crawl(folder / "next.jsonl", "a g")
    return folder


def load(folder, earlier, *overrides):
    given = [f"inputs.crawl={folder}/next.jsonl", f"inputs.earlier={earlier}", *overrides]
    return recipes.load_recipe(str(folder / "corpus.yaml"), given)


@pytest.mark.not_quick
def test_document_in_several_chained_runs_is_kept_only_by_the_first(folder):
    assert [stories_of(folder / name) for name in CRAWLS] == [["a", "b", "c"], ["d", "e"], ["f"]]


def test_crawl_files_already_read_by_earlier_runs_are_skipped(folder):
    assert list(folders_of(str(folder / "three"))["read"].planned_files("source")) == [
        f"{folder}/crawl/three.jsonl"
    ]


def test_crawl_already_read_in_full_by_earlier_runs_is_rejected(folder):
    with pytest.raises(InputError, match="have already read all files"):
        load(folder, folder / "three", f"inputs.crawl={folder}/crawl/*.jsonl")


@pytest.mark.not_quick
def test_file_that_an_earlier_run_skipped_for_its_encoding_is_tried_again(folder, tmp_path):
    (tmp_path / "in").mkdir()
    for name, encoding in {"a": "utf-8", "b": "utf-8", "c": "utf-16-le"}.items():
        (tmp_path / f"in/{name}.txt").write_text(story(name, "end"), encoding=encoding)
    crawl = f"inputs.crawl={tmp_path}/in"
    tokenmill.run(folder / "corpus.yaml", tmp_path / "first", [crawl], executor="local")
    [path] = load(folder, tmp_path / "first", crawl).inputs["crawl"]
    assert path.startswith(f"{tmp_path}/in/c.txt")


def test_chained_runs_reuse_the_tokenizer_of_the_first_run(folder):
    outputs = [folders_of(str(folder / name))["tokenizer"].manifest()["outputs"] for name in CRAWLS]
    checksums = [
        {each["sha256"] for each in files if each["name"].endswith("/tokenizer.json")} for files in outputs
    ]
    assert len(checksums[0]) == 1
    assert checksums[0] == checksums[1] == checksums[2]


def test_explicit_tokenizer_input_overrides_that_of_the_earlier_run(folder):
    named = f"{folder}/one:tokenizer.tokenizer"
    assert load(folder, folder / "three", f"inputs.tokenizer={named}").inputs["given-tokenizer"] == (named,)


@pytest.mark.not_quick
def test_earlier_runs_with_different_tokenizers_require_an_explicit_tokenizer(folder, tmp_path):
    overrides = [f"inputs.crawl={write_crawl(tmp_path / 'other.jsonl', 'x y')}"]
    tokenmill.run(folder / "corpus.yaml", tmp_path / "other", overrides, executor="local")
    with pytest.raises(ConfigError, match="different tokenizers") as caught:
        load(folder, f"[{folder}/one, {tmp_path}/other]")
    assert caught.value.fix.endswith(f"inputs.tokenizer={folder}/one:tokenizer.tokenizer")


@pytest.mark.parametrize("spelling", ["{}/three/", "[{0}/three, {0}/one, {0}/three]"])
def test_inputs_earlier_includes_each_ancestor_run_exactly_once(folder, spelling):
    results = load(folder, spelling.format(folder)).inputs["earlier"]
    assert sorted(results) == sorted(f"{folder / name}:signatures.signatures" for name in CRAWLS)


def test_missing_ancestor_run_is_reported_and_can_be_relocated_or_omitted(folder, tmp_path):
    moved = shutil.move(folder / "one", tmp_path / "moved")
    try:
        with pytest.raises(InputError, match="builds on another run, which was not found") as caught:
            load(folder, folder / "three")
        others = [f"{folder / name}:signatures.signatures" for name in ("three", "two")]
        assert caught.value.fix.endswith(f"'inputs.earlier=[{', '.join(others)}]'")
        assert f"{moved}:signatures.signatures" in load(folder, f"[{folder}/two, {moved}]").inputs["earlier"]
        without = load(folder, f"[{', '.join(others)}]")
        assert without.inputs["earlier"] == tuple(others)
        assert without.inputs["given-tokenizer"] == (f"{folder}/three:tokenizer.tokenizer",)
    finally:
        shutil.move(moved, folder / "one")


def test_minhash_settings_differing_from_the_earlier_run_are_rejected_at_load(folder):
    with pytest.raises(ConfigError, match="other settings") as caught:
        load(folder, folder / "one", "jobs.signatures.config.ngram_words=4")
    assert caught.value.fix == "--set jobs.signatures.config.ngram_words=5"


def test_unfinished_run_is_rejected_as_inputs_earlier(folder, tmp_path):
    recipe = recipes.load_recipe(str(folder / "corpus.yaml"), [f"inputs.crawl={folder}/next.jsonl"])
    write_run(recipe, str(tmp_path), lay_out(recipe, str(tmp_path)))
    with pytest.raises(InputError, match="not complete yet"):
        load(folder, tmp_path)


@pytest.mark.parametrize("path", ["{}/crawl", "{}/missing", "['']"])
def test_path_that_is_not_a_run_is_rejected_as_inputs_earlier(folder, path):
    with pytest.raises(InputError, match="an earlier run was not found"):
        load(folder, path.format(folder))


def test_run_cannot_name_itself_as_inputs_earlier(folder):
    overrides = [f"inputs.crawl={folder}/next.jsonl", f"inputs.earlier={folder}/one"]
    with pytest.raises(ConfigError, match="its own earlier run"):
        load_for_run(str(folder / "corpus.yaml"), overrides, str(folder / "one"))


@pytest.mark.not_quick
@pytest.mark.parametrize("has_url", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_removal_in_a_later_run_finds_duplicates_of_documents_removed_from_an_earlier_run(
    folder, tmp_path, has_url
):
    def run(name, *overrides):
        rows = [
            {"id": f"{name}-{each}", "text": story(each, name)}
            | ({"url": f"https://{name}-{each}.test/"} if has_url else {})
            for each in "ab"
        ]
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        overrides = [f"inputs.crawl={tmp_path}/{name}.jsonl", *overrides]
        tokenmill.run(folder / "corpus.yaml", tmp_path / name, overrides, executor="local")

    def remove(name, exit_code=0):
        entry = "--domain=old-a.test" if has_url else "--id=old-a"
        result = CliRunner().invoke(app, ["remove", str(tmp_path / name), entry, "--yes", "--json"])
        assert result.exit_code == exit_code, result.output
        return json.loads(result.stdout)

    # The new run has copies of both stories of the old run, under other ids.
    run("old")
    run("new", f"inputs.earlier={tmp_path}/old")

    # Each removal points to the other run.
    assert f"same removal on {tmp_path}/old" in remove("new")["notes"][0]
    assert remove("old")["notes"][0].endswith(f"after this one: {tmp_path}/new")

    # Now the removal finds the new run's copy of story a, and leaves story b.
    assert [(each["id"], each["matched_by"]) for each in remove("new")["documents"]] == [
        ("new-a", ["duplicate of earlier"])
    ]
    assert find_traces(tmp_path / "new", [story("a", "")[:60]]) == []
    assert find_traces(tmp_path / "new", [story("b", "")[:60]])

    # The command fails if the old run's signatures are missing.
    next(tmp_path.glob("old/jobs/signatures-*/data/signatures/*")).unlink()
    assert "signatures are missing" in remove("new", exit_code=1)["left"][0]["reason"]


@pytest.mark.not_quick
def test_new_run_inherits_removals_of_the_earlier_run_and_is_refused_after_later_ones(folder, tmp_path):
    def run(name, stories, *overrides):
        crawl = tmp_path / f"{name}.jsonl"
        if not crawl.exists():
            write_crawl(crawl, stories)
        overrides = [f"inputs.crawl={crawl}", *overrides]
        tokenmill.run(folder / "corpus.yaml", tmp_path / name, overrides, executor="local")

    def remove(name, *entries):
        result = CliRunner().invoke(app, ["remove", str(tmp_path / name), *entries, "--yes", "--processes=1"])
        assert result.exit_code == 0, result.output

    run("old", "a b")
    # Neither is in the old run, so its signatures cannot keep them out.
    remove("old", "--domain=x.test", "--text", story("y", "")[:60])

    # The new run inherits the removal, and drops both stories.
    run("new", "x y z", f"inputs.earlier={tmp_path}/old")
    assert stories_of(tmp_path / "new") == ["z"]
    assert folders_of(str(tmp_path / "new"))["read"].manifest()["counters"]["writer/dropped/removed"] == 2
    assert [each.origin for each in read_removals(str(tmp_path / "new"))] == [f"{tmp_path}/old"]

    # A removal made in the old run afterwards is not inherited. The new run is neither resumed nor published.
    remove("old", "--domain=z.test")
    publishing = [f"inputs.documents={tmp_path}/new", f"jobs.publish.config.folder={tmp_path}/public"]
    with pytest.raises(InputChangedError, match="after this run began"):
        run("new", "", f"inputs.earlier={tmp_path}/old")
    with pytest.raises(InputChangedError, match="after this run began"):
        recipes.load_recipe("publish", publishing)
    assert len(read_removals(str(tmp_path / "new"))) == 1

    # That ends once the same removal has been made in the new run.
    remove("new", "--domain=z.test")
    run("new", "", f"inputs.earlier={tmp_path}/old")
    recipes.load_recipe("publish", publishing)


def test_dropping_a_language_that_the_earlier_run_kept_is_refused():
    def load_web(*overrides):
        return recipes.load_recipe("web", overrides, need_inputs=False)

    jobs = load_web("jobs.extract.config.blocks.language.languages=[de, en]").jobs
    run = SimpleNamespace(url="runs/old", folders={job.name: SimpleNamespace(job=job) for job in jobs})
    _refuse_forgotten_languages(run, load_web("jobs.extract.config.blocks.language.languages=[en, de, fr]"))
    with pytest.raises(ConfigError, match="--language de,en, or --language en"):
        _refuse_forgotten_languages(run, load_web())


def test_code_recipe_follows_the_earlier_runs_skip_licence_headers_setting(folder, tmp_path, caplog):
    (tmp_path / "a.py").write_text("a = 1\n")
    theirs = folders_of(str(folder / "one"))["signatures"].job.config
    settings = [f"inputs.code={tmp_path}", f"inputs.earlier={folder}/one"]
    settings += [f"jobs.signatures.config.{key}={theirs[key]}" for key in ("num_bands", "rows_per_band")]
    option = "jobs.signatures.config.skip_licence_headers"
    written = recipes.load_recipe("code", [*settings, f"{option}=false"])
    assert "licence headers" not in caplog.text
    assert recipes.load_recipe("code", settings).jobs == written.jobs
    assert "licence headers" in caplog.text
    with pytest.raises(ConfigError, match="skip_licence_headers"):
        recipes.load_recipe("code", [*settings, f"{option}=true"])


def find_hash_bits(recipe):
    return next(job for job in recipe.jobs if job.name == "signatures").config.get("hash_bits", 64)


@pytest.mark.not_quick
def test_dedup_recipe_follows_the_64_bit_signatures_of_a_chain_of_earlier_runs(folder, tmp_path):
    data = f"inputs.documents={folder}/next.jsonl"
    assert find_hash_bits(recipes.load_recipe("dedup", [data])) == 32
    overrides = [data, f"inputs.earlier={folder}/three"]
    tokenmill.run("dedup", tmp_path / "run", overrides, executor="local")
    assert stories_of(tmp_path / "run") == ["g"]
    with pytest.raises(ConfigError, match="other settings") as caught:
        recipes.load_recipe("dedup", [*overrides, "jobs.signatures.config.hash_bits=32"])
    assert caught.value.fix == "--set jobs.signatures.config.hash_bits=64"


@pytest.mark.not_quick
def test_32_bit_earlier_run_is_followed_alone_and_refused_beside_a_64_bit_run(folder, tmp_path):
    narrow = tmp_path / "narrow"
    data = f"inputs.documents={write_crawl(tmp_path / 'narrow.jsonl', 'g h')}"
    tokenmill.run("dedup", narrow, [data], executor="local")
    overrides = [f"inputs.crawl={folder}/next.jsonl", f"inputs.earlier={narrow}"]
    tokenmill.run(folder / "corpus.yaml", tmp_path / "next", overrides, executor="local")
    assert stories_of(tmp_path / "next") == ["a"]

    both = f"[{narrow}, {folder}/one]"
    with pytest.raises(ConfigError, match="different widths") as caught:
        load(folder, both)
    setting = "jobs.signatures.config.hash_bits=64"
    assert caught.value.fix == f"run the command of {narrow} again with --set {setting}"
    tokenmill.run("dedup", narrow, [data, setting], executor="local")
    assert find_hash_bits(load(folder, both)) == 64
