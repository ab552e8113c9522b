"""The counts of ``tokenmill training-summary`` are compared with the batches that a real run trained on."""

import json
import random
import shutil
from pathlib import Path

import numpy as np
import pytest
from markdown_it import MarkdownIt
from tools.compare.training_summary.count import (
    count_documents,
    read_predecessors,
    recording,
    sum_by,
    write_tokenizer,
)
from tools.lib.runs import job_spec, output_files, write_yaml
from typer.testing import CliRunner

from tokenmill import cli
from tokenmill.api.training_summary.facts import count_listed_domains
from tokenmill.api.training_summary.routes import list_routes
from tokenmill.api.training_summary.samples import SourceReading
from tokenmill.errors import ConfigError
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.shuffling import invert_permutation, permutation
from tokenmill.training.learner import Learner
from tokenmill.training.parallel_model import ParallelModel

NUMBERS = range(1, 91)
DOMAINS = {number: f"site{number % 23}.co.uk" for number in NUMBERS}
LANGUAGES = {number: ("de", "en", "<b>x|y</b>\n# *z*")[number % 7 % 3] for number in NUMBERS}
MONTHS = {number: f"2024-{number % 5 + 1:02d}" for number in NUMBERS}
MODEL = {"vocab_size": 91, "hidden_size": 16, "num_layers": 1, "num_heads": 2, "num_kv_heads": 1}
MODEL |= {"head_dim": 8, "intermediate_size": 16}
TRAINER = {"model": MODEL, "seq_len": 16, "batch_size": "0:2 96:4", "microbatch_size": 2, "num_steps": 8}
TRAINER |= {"checkpoint_every_steps": 2, "keep_checkpoints": 9, "schedule": {"warmup_steps": 1}}
TOKENIZED = {"documents": "documents", "tokenizer": "tokenizer"}
DUMP = "bgwiki-latest-pages.jsonl"
PIPELINE = "tokenmill.data.pipeline.run"
KEEP = {"kind": "sample", "share": 1.0}
FILTERS = [{"kind": "consent"}, {"kind": "url", "list_path": "input:lists"}]


def call(*words, code=0):
    result = CliRunner().invoke(cli.app, list(map(str, words)))
    assert result.exit_code == code, result.output
    return result.output if code else result.stdout


def gang(entry, inputs, **config):
    return {"entry": f"tokenmill.{entry}.run", "layout": "gang", "inputs": inputs, "config": config} | {
        "resources": {"tasks": 1}
    }


def training(inputs=None, **options):
    return gang("training.trainer", inputs or {"tokens": "merge.tokens"}, **TRAINER | options)


class Corpus:
    """Runs on documents that each repeat a word of their own."""

    def __init__(self, folder):
        self.folder = folder
        self.run_dir = folder / "run"
        self.fed = {}
        self.predecessors = {}
        write_tokenizer(folder / "tokenizer.json", len(NUMBERS))
        (folder / "pages").mkdir()
        for number in NUMBERS:
            row = {"id": str(number), "url": f"https://www.a.{DOMAINS[number]}:81/{number}"}
            row["text"] = f"w{number} " * random.Random(number).randint(1, 24)
            row |= {"language": LANGUAGES[number], "date": f"{MONTHS[number]}-09T10:00:00Z"}
            row["opt_outs"] = [] if number % 10 else ["tdm_meta"]
            with (folder / f"pages/{number % 3}.jsonl").open("a") as file:
                print(json.dumps(row), file=file)
        self.inputs = {"documents": str(folder / "pages"), "tokenizer": str(folder / "tokenizer.json")}
        merge = {"target_tokens": 400, "chunk_tokens": 60}
        self.jobs = {
            "tokens": job_spec(
                "tokenmill.data.tokenize.run", TOKENIZED, {"heldout_share": 0.2, "by_source": True}
            ),
            "merge": job_spec("tokenmill.tokens.merge.run", {"tokens": "tokens.train"}, merge),
        }

    def clean_first(self, *blocks):
        clean = job_spec("tokenmill.data.pipeline.run", {"source": "documents"}, {"blocks": list(blocks)})
        self.jobs = {"clean": clean, **self.jobs}
        self.jobs["tokens"]["inputs"]["documents"] = "clean.documents"

    def run(self, key="", code=0, **jobs):
        """Run these jobs too. A step that is made again replaces its record under the same ``key``."""
        self.jobs |= jobs
        recipe = {"name": "test", "inputs": self.inputs, "jobs": self.jobs}
        path = write_yaml(self.folder / "recipe.yaml", recipe)
        with recording(lambda step, rows: self.fed.update({(key, step): rows})):
            call("run", path, "--run-dir", self.run_dir, "--executor", "local", code=code)

    def files(self, source):
        job, port = source.split(".")
        files = output_files(folders_of(str(self.run_dir))[job])
        return [files[name] for name in sorted(files) if name.startswith(f"{port}/")]

    def note_order(self, *sources):
        for source in sources or ["merge.tokens"]:
            self.predecessors |= read_predecessors(self.files(source))

    def count(self, last_step=99):
        rows = [row for (_, step), own in self.fed.items() if step <= last_step for row in own]
        return count_documents(rows, self.predecessors)

    def summarize(self, *options):
        return json.loads(call("training-summary", self.run_dir, "--json", "--all-domains", *options))

    def check(self, *options, last_step=99):
        fed = self.count(last_step)
        facts = self.summarize(*options)
        assert facts["tokens"] == fed.total()
        assert facts["domains"]["largest"] == sum_by(fed, DOMAINS)
        assert facts["languages"] == sum_by(fed, LANGUAGES)
        assert facts["months"] == sum_by(fed, MONTHS)
        assert facts["opted_out_tokens"] == sum(count for number, count in fed.items() if number % 10 == 0)
        assert facts["documents"] == len(fed)
        return facts


@pytest.fixture
def corpus(tmp_path):
    return Corpus(tmp_path)


def test_invert_permutation_undoes_the_seeded_permutation():
    for size in (1, 2, 5, 1000):
        assert invert_permutation(size, 2**63 + 5, permutation(size, 2**63 + 5)).tolist() == list(range(size))


@pytest.mark.parametrize(
    ("num_domains", "is_sme", "expected"), [(0, False, 0), (11, False, 2), (41, True, 3), (10**6, True, 1000)]
)
def test_number_of_listed_domains_depends_on_domain_count_and_sme_status(num_domains, is_sme, expected):
    assert count_listed_domains(num_domains, is_sme=is_sme) == expected


def test_training_summary_of_a_partial_epoch_has_correct_counts_and_an_escaped_draft(corpus, monkeypatch):
    corpus.run(train=training())
    corpus.note_order()

    # The counts match the batches, also up to an earlier step, and when the domains are counted in parts.
    facts = corpus.check()
    assert facts["distinct_tokens"] == facts["tokens"]
    corpus.check("--step", 5, last_step=5)
    monkeypatch.setattr("tokenmill.api.training_summary.steps._DOMAIN_PART_BYTES", 10)
    assert corpus.summarize("--executor", "local") == facts
    assert (
        call("training-summary", corpus.run_dir, "--quiet").split() == list(facts["domains"]["largest"])[:2]
    )

    # The Markdown draft escapes text from the data, hides local paths, and states which measures are missing.
    draft = call("training-summary", corpus.run_dir)
    page = MarkdownIt("commonmark").enable("table").render(draft)
    assert '<td style="text-align:left">&lt;b&gt;x|y&lt;/b&gt; # *z*</td>' in page
    assert str(corpus.folder) not in draft
    for text in (
        "No opt-outs were honoured",
        "had opted out",
        "No filter against illegal",
        "01/2024 to 05/2024",
    ):
        assert text in draft

    # A step beyond the run and a job without training are errors.
    assert "1 to 8" in call("training-summary", corpus.run_dir, "--step", 9, code=1)
    assert "no training job contributed" in call("training-summary", corpus.run_dir, "--job", "merge", code=1)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("packing", "in_blocks"), [("cut", False), ("best_fit", False), ("best_fit", True), ("chunks", False)]
)
def test_training_summary_counts_repeated_epochs_of_a_mixture_with_changing_weights(
    corpus, monkeypatch, packing, in_blocks
):
    if in_blocks:
        monkeypatch.setattr("tokenmill.tokens.block_packing._MAX_WHOLE_PIECES", 0)
    inputs = {"tokens": "merge.tokens", "other": "tokens.heldout"}
    mixture = {"tokens": 1, "other": "0:0 200:3"}
    corpus.run(train=training(inputs, packing=packing, mixture=mixture, batch_size=10, skip_steps="4"))
    corpus.note_order(*inputs.values())
    facts = corpus.check()
    epochs = {each["name"]: each["epochs"] for each in facts["stages"][0]["inputs"]}
    assert epochs["tokens"] < 1 < epochs["other"]
    assert facts["distinct_tokens"] < facts["tokens"]


@pytest.mark.not_quick
def test_training_summary_counts_context_extension_after_block_shuffled_training(corpus):
    inputs = {"tokens": "merge.tokens", "checkpoint": "train.checkpoint"}
    corpus.run(train=training(shuffle_len=64))
    corpus.run("long", long=training(inputs, shuffle_len=64, seq_len=32, num_steps=2))
    corpus.note_order("merge.tokens")
    facts = corpus.check()
    assert facts["distinct_tokens"] == facts["tokens"]


@pytest.mark.not_quick
def test_training_summary_is_correct_when_workers_ignore_the_shuffle_block_size(corpus, monkeypatch):
    monkeypatch.setattr(
        "tokenmill.api.training_summary.steps.SourceReading",
        lambda size, num_epochs, parts: SourceReading(size, num_epochs, parts, block_size=1),
    )
    corpus.run(train=training())
    corpus.note_order()
    corpus.check()


@pytest.mark.not_quick
def test_training_summary_counts_a_decay_stage_with_its_own_mixture_weights(corpus):
    inputs = {"tokens": "merge.tokens", "other": "tokens.heldout", "checkpoint": "train.checkpoint"}
    decay = training(inputs, start="state", num_steps=11, mixture={"tokens": 1, "other": 1})
    corpus.run(train=training(), decay=decay)
    corpus.note_order("merge.tokens", "tokens.heldout")
    facts = corpus.check()
    assert facts["distinct_tokens"] == facts["tokens"]


@pytest.mark.not_quick
def test_training_summary_excludes_steps_rolled_back_after_a_loss_spike(corpus, monkeypatch):
    backward = ParallelModel.backward
    factors = iter([1, 1, 1, 10, 1, 1, 1, 10])
    monkeypatch.setattr(
        ParallelModel, "backward", lambda *words, **options: backward(*words, **options) * next(factors, 1)
    )
    corpus.run(train=training(guard={"spike_factor": 3, "spike_window_steps": 2}))
    corpus.note_order()
    state = json.loads((corpus.files("train.checkpoint")[0].parent / "index.json").read_text())
    assert state["extra"]["counters"]["skipped_samples"] > 0
    corpus.check()


@pytest.mark.not_quick
def test_training_summary_includes_the_run_that_produced_the_starting_checkpoint(corpus):
    # The first run filters its documents, and trains.
    corpus.clean_first({"kind": "consent"}, {"kind": "url", "domains": [DOMAINS[1]]})
    corpus.run("first", train=training())
    corpus.note_order()
    first = corpus.run_dir

    # A second run starts from the checkpoint of step 4, so the first run's later steps do not count.
    corpus.fed = {key: rows for key, rows in corpus.fed.items() if key[1] <= 4}
    start = Path(folders_of(str(first))["train"].url) / "progress/step-000004"
    corpus.run_dir = corpus.folder / "second"
    corpus.inputs = {"shards": f"{first}:merge.tokens", "model": str(start)}
    corpus.jobs = {}
    corpus.run("second", more=training({"tokens": "shards", "checkpoint": "model"}, seed=5, num_steps=3))

    # The summary has both stages, and the first run's opt-outs and filters.
    facts = corpus.check()
    assert [(each["run"], each["last_step"]) for each in facts["stages"]] == [("run", 4), ("second", 3)]
    [dataset] = facts["datasets"]
    assert dataset["name"] == "pages"
    assert {each["signal"]: each["dropped"] for each in dataset["honoured_opt_outs"]} == {
        "robots_header": 0,
        "robots_meta": 0,
        "tdm_header": 0,
        "tdm_meta": 9,
    }
    assert [(each["block"], each["dropped"]) for each in dataset["filters"]] == [("url", 3)]
    assert "robots.txt was not checked" in call("training-summary", corpus.run_dir)

    # Without the first run's training job, the checkpoint counts as an external model.
    shutil.rmtree(Path(folders_of(str(first))["train"].url))
    assert corpus.summarize()["external_models"] == ["step-000004"]


@pytest.mark.not_quick
def test_training_summary_is_correct_for_an_extended_run_whose_folder_was_moved(corpus):
    corpus.clean_first({"kind": "sample", "share": 0.9})
    corpus.run(train=training(num_steps=4))
    corpus.run(train=training(num_steps=7))
    corpus.note_order()
    corpus.run_dir = corpus.run_dir.rename(corpus.folder / "moved")
    facts = corpus.check()
    assert [each["name"] for each in facts["datasets"]] == ["pages"]
    assert (facts["stages"][-1]["last_step"], facts["external_models"]) == (7, [])


@pytest.mark.not_quick
def test_training_summary_reports_gaps_when_documents_or_token_shards_were_deleted(corpus):
    corpus.clean_first({"kind": "sample", "share": 0.9})
    corpus.run(train=training())
    corpus.note_order()
    fed = corpus.count()
    for path in [*corpus.files("clean.documents"), *corpus.files("tokens.train")]:
        path.unlink()
    facts = corpus.summarize()
    assert facts["domains"]["largest"] == sum_by(fed, DOMAINS)
    assert (facts["languages"], facts["gaps"]) == ({"": fed.total()}, {"documents_gone": fed.total()})
    corpus.files("merge.tokens")[0].unlink()
    facts = corpus.summarize()
    assert (facts["gaps"], facts["documents"]) == ({"shards_gone": fed.total()}, None)
    assert (facts["datasets"][0]["name"], facts["domains"]["largest"]) == ("pages", {})
    assert "No domain is known" in call("training-summary", corpus.run_dir)


@pytest.mark.not_quick
def test_training_summary_reports_external_token_files_as_having_no_provenance(corpus):
    corpus.run()
    foreign = corpus.folder / "olmo"
    foreign.mkdir()
    np.asarray(TokenShard(str(corpus.files("merge.tokens")[0])).ids).tofile(foreign / "part.npy")
    shutil.copy(corpus.folder / "tokenizer.json", foreign)
    (foreign / "tokens.json").write_text('{"dtype": "uint16"}')
    corpus.inputs["foreign"] = str(foreign)
    corpus.run(train=training({"tokens": "foreign"}))
    facts = corpus.summarize()
    assert facts["gaps"] == {"no_provenance": sum(len(row) for rows in corpus.fed.values() for row in rows)}
    assert (facts["datasets"][0]["name"], facts["documents"]) == ("olmo", None)


@pytest.mark.slow
def test_training_summary_counts_documents_tokenized_on_the_fly(corpus):
    corpus.jobs["index"] = job_spec("tokenmill.data.text_index.run_index", TOKENIZED, {"heldout_share": 0})
    trainer = TRAINER | {"packing": "best_fit"}
    corpus.run(train=gang("training.on_the_fly", TOKENIZED | {"tokens": "index.train"}, trainer=trainer))
    corpus.check()


@pytest.mark.slow
def test_training_summary_needs_job_flag_for_two_models_and_counts_both_in_an_average(corpus):
    corpus.run("a", a=training(num_steps=2))
    corpus.run("b", b=training(num_steps=3, seed=1))
    assert "--job b" in call("training-summary", corpus.run_dir, code=1)
    inputs = {"one": "a.checkpoint", "two": "b.checkpoint"}
    corpus.run(
        mean=job_spec("tokenmill.training.checkpointing.average.run", inputs, {"inputs": list(inputs)})
    )
    corpus.note_order()
    corpus.check("--job", "mean")


@pytest.mark.slow
@pytest.mark.parametrize(
    "option", [{}, {"batch_tokens": 50}, {"batch_sequences": 4}, {"last_batch_multiple": 3}]
)
def test_training_summary_of_sft_names_the_external_base_model_and_the_data_generator(
    option, corpus, monkeypatch
):
    # Train and export a model, and copy it to a folder outside the run.
    export = {"checkpoint": "train.checkpoint", "tokenizer": "tokenizer"}
    corpus.run(
        train=training(num_steps=2),
        export=job_spec("tokenmill.training.checkpointing.pretrained.run_export", export),
    )
    published = corpus.folder / "published-model"
    published.mkdir()
    for name, path in output_files(folders_of(str(corpus.run_dir))["export"]).items():
        shutil.copy(path, published / Path(name).name)
    questions = [json.dumps({"text": f"w{number} " * (1 + number % 4)}) + "\n" for number in range(1, 12)]
    (corpus.folder / "questions.jsonl").write_text("".join(questions))

    # Record the length of each example that fine-tuning trains on.
    lengths = []

    def measure_work(examples):
        lengths.extend(len(each.prompt) + len(each.answers[0].ids) for each in examples)
        return 1

    monkeypatch.setattr("tokenmill.alignment.offline.measure_work", measure_work)

    # A second run imports the model, generates answers with it, and fine-tunes it on them.
    corpus.run_dir = corpus.folder / "tuned"
    corpus.inputs = {"model": str(published), "questions": str(corpus.folder / "questions.jsonl")}
    model = {"checkpoint": "base.checkpoint", "tokenizer": "base.tokenizer"}
    prepare = {"kind": "conversations", "as_chat": False, "heldout_share": 0, "max_tokens": 16}
    prepare["columns"] = {"prompt": "text", "completion": "answer"}
    corpus.jobs = {
        "base": job_spec("tokenmill.training.checkpointing.pretrained.run_import", {"model": "model"}),
        "answers": job_spec(
            "tokenmill.inference.batch.job.run", model | {"documents": "questions"}, {"max_new_tokens": 3}
        ),
        "examples": job_spec(
            "tokenmill.alignment.prepare.run",
            {"rows": "answers.documents", "tokenizer": "base.tokenizer"},
            prepare,
        ),
    }
    options = {"batch_size": 3, "num_steps": 5} | option
    corpus.run(sft=gang("alignment.sft", model | {"examples": "examples.examples"}, **options))

    # The summary counts these tokens, and names the model as both the base and the generator.
    facts = corpus.summarize()
    assert facts["tokens"] == sum(lengths)
    assert len(lengths) > 15 if option.keys() - {"last_batch_multiple"} else len(lengths) == 15
    assert facts["external_models"] == ["published-model"]
    [dataset] = facts["datasets"]
    assert (dataset["name"], dataset["section"]) == ("questions.jsonl", "2.5")
    assert dataset["generators"] == ["published-model"]
    assert "a modification of **published-model**" in call("training-summary", corpus.run_dir)


def remove(run_dir, *options):
    call("remove", run_dir, *options, "--yes", "--processes", 1)


@pytest.mark.not_quick
@pytest.mark.parametrize("packing", ["cut", pytest.param("best_fit", marks=pytest.mark.slow)])
def test_training_summary_keeps_token_counts_after_documents_are_removed(corpus, packing):
    corpus.clean_first({"kind": "sample", "share": 1.0})
    corpus.run(train=training(packing=packing))
    corpus.note_order()
    fed = corpus.count()

    # Remove a domain that was trained on, a document that was not, and one that was.
    read = next(iter(fed))
    unread = next(number for number in NUMBERS if number not in fed and DOMAINS[number] != DOMAINS[read])
    by_text = next(number for number in fed if DOMAINS[number] != DOMAINS[read])
    remove(corpus.run_dir, "--domain", DOMAINS[read])
    remove(corpus.run_dir, "--pattern", rf"\bw{unread}\b")
    remove(corpus.run_dir, "--pattern", rf"\bw{by_text}\b")

    # Each removal reports what training had read of it, and the totals are unchanged.
    facts = corpus.summarize()
    of_domain = {number: count for number, count in fed.items() if DOMAINS[number] == DOMAINS[read]}
    assert [(each["read_tokens"], each["read_documents"], each["doubt"]) for each in facts["removals"]] == [
        (sum(of_domain.values()), len(of_domain), ""),
        (0, 0, ""),
        (fed[by_text], 1, ""),
    ]
    assert (facts["tokens"], facts["documents"]) == (fed.total(), len(fed))
    assert facts["languages"] == sum_by(fed, LANGUAGES | dict.fromkeys([*of_domain, by_text], ""))
    del fed[by_text]
    assert facts["domains"]["largest"] == sum_by(fed, DOMAINS)
    assert "| yes: " in call("training-summary", corpus.run_dir)

    # A training job that starts after the removals reads none of the removed documents.
    corpus.fed.clear()
    corpus.run(again=training(packing=packing, seed=3))
    corpus.note_order()
    assert not any(each["read_tokens"] for each in corpus.check("--job", "again")["removals"])


@pytest.mark.not_quick
def test_training_summary_marks_a_removal_as_uncertain_if_another_run_copied_the_data(corpus):
    corpus.run()
    first = corpus.run_dir
    corpus.run_dir = corpus.folder / "second"
    corpus.inputs = {"shards": f"{first}:tokens.train"}
    corpus.jobs = {"merge": job_spec("tokenmill.tokens.merge.run", {"tokens": "shards"})}
    corpus.run(train=training())
    corpus.note_order()
    remove(first, "--domain", DOMAINS[next(iter(corpus.count()))])
    assert corpus.check()["removals"][0]["doubt"] == "another run had copied the data"


@pytest.mark.slow
def test_training_summary_distinguishes_merged_runs_with_identical_file_names(corpus):
    corpus.clean_first({"kind": "sample", "share": 1.0})
    del corpus.jobs["merge"]

    # Tokenize a public dataset and a private one in separate runs.
    names = {number: ("CC-MAIN-2024-10", "own", "own")[number % 3] for number in NUMBERS}
    for name, files in {"CC-MAIN-2024-10": "0", "own": "12"}.items():
        (corpus.folder / name).mkdir()
        for file in files:
            shutil.copy(corpus.folder / f"pages/{file}.jsonl", corpus.folder / name)
        corpus.inputs["documents"] = str(corpus.folder / name)
        corpus.run_dir = corpus.folder / f"run-{name}"
        corpus.run()

    # A third run merges the token shards of both, and trains.
    corpus.inputs = {"shards": [f"{path}:tokens.train" for path in sorted(corpus.folder.glob("run-*"))]}
    corpus.run_dir = corpus.folder / "model"
    corpus.jobs = {"merge": job_spec("tokenmill.tokens.merge.run", {"tokens": "shards"})}
    corpus.run(train=training())
    corpus.note_order()
    fed = corpus.count()

    # The summary assigns the tokens and domains to the right dataset.
    facts = corpus.summarize("--workers", 2)
    assert {each["name"]: each["tokens"] for each in facts["datasets"]} == sum_by(fed, names)
    assert {each["name"]: each["section"] for each in facts["datasets"]} == {
        "CC-MAIN-2024-10": "2.1",
        "own": None,
    }
    public = {number: count for number, count in fed.items() if number % 3 == 0}
    assert facts["domains_of_public_datasets"]["largest"] == sum_by(public, DOMAINS)
    assert "| CC-MAIN-2024-10 | 100.0% | yes |" in call("training-summary", corpus.run_dir)

    # The datasets' figures stay the same after the original token shards are deleted.
    for path in corpus.folder.glob("run-*/jobs/tokens-*/data"):
        shutil.rmtree(path)
    assert corpus.summarize()["datasets"] == facts["datasets"]


@pytest.mark.slow
def test_training_summary_is_correct_when_training_resumes_after_a_removal(corpus, monkeypatch):
    learn = Learner.learn

    def failing(learner, step, **options):
        if step == 5:
            raise ConfigError("stopped by the test")
        return learn(learner, step, **options)

    with monkeypatch.context() as patch:
        patch.setattr(Learner, "learn", failing)
        corpus.run(code=1, train=training(packing="best_fit"))
    before = corpus.count()
    corpus.check()
    number = next(iter(before))
    remove(corpus.run_dir, "--domain", DOMAINS[number])
    call("remove", corpus.run_dir, "--continue-training")
    with recording(lambda step, rows: corpus.fed.update({("", step): rows})):
        call("resume", corpus.run_dir, "--executor", "local")
    facts = corpus.summarize()
    assert facts["stages"][0]["last_step"] == 8
    assert facts["domains"]["largest"] == sum_by(corpus.count(), DOMAINS)
    assert facts["removals"][0]["read_tokens"] == sum_by(before, DOMAINS)[DOMAINS[number]]


@pytest.mark.slow
def test_training_summary_of_a_run_on_s3_is_correct_and_omits_the_bucket_name(corpus, s3_base):
    corpus.run_dir = f"{s3_base}/run"
    corpus.clean_first({"kind": "sample", "share": 0.9})
    corpus.run(train=training(packing="best_fit", num_steps=3))
    assert s3_base.split("/")[2] not in json.dumps(corpus.check())


def run_alone(corpus, name, inputs, **jobs):
    corpus.run_dir = corpus.folder / name
    corpus.inputs = {key: str(path) for key, path in inputs.items()}
    corpus.jobs = {}
    corpus.run(**jobs)
    return f"{corpus.run_dir}:clean.documents"


@pytest.mark.not_quick
def test_training_summary_attributes_filters_and_opt_out_checks_to_each_source_run(corpus):
    folder = corpus.folder
    inputs = corpus.inputs
    jobs = corpus.jobs

    # Prepare a blocklist, a wiki dump, and a file of code with the same name as a file of web pages.
    (folder / "lists").mkdir()
    (folder / "lists/domains").write_text("site1.co.uk\n")
    shutil.copy(folder / "pages/1.jsonl", folder / DUMP)
    lines = (folder / "pages/2.jsonl").read_text().splitlines()
    rows = [json.loads(line) | {"language": "code"} for line in lines]
    (folder / "other").mkdir()
    (folder / "other/0.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    # Three runs clean one input each. Only the run `web` applies the filters.
    plain = job_spec(PIPELINE, {"source": "documents"}, {"blocks": [KEEP]})
    results = [
        run_alone(
            corpus,
            "web",
            {"documents": folder / "pages/0.jsonl", "lists": folder / "lists"},
            compile=job_spec("tokenmill.data.url_jobs.run_compile", {"lists": "lists"}),
            clean=job_spec(
                PIPELINE,
                {"source": "documents", "lists": "compile.lists"},
                {"blocks": FILTERS, "reader": {"input": "source"}},
            )
            | {"sharding": {"over": "source"}},
        ),
        run_alone(corpus, "wiki", {"documents": folder / DUMP}, clean=plain),
        run_alone(corpus, "namesake", {"documents": folder / "other/0.jsonl"}, clean=plain),
    ]

    # A fourth run trains on the results of all three.
    corpus.run_dir = folder / "model"
    corpus.inputs = inputs | {"documents": results}
    corpus.jobs = jobs
    corpus.clean_first(KEEP)
    corpus.run(train=training(num_steps=4))
    remove(corpus.run_dir, "--domain", "nowhere.example")

    # The draft credits the filters only to the data that passed through them.
    draft = call("training-summary", corpus.run_dir)
    for text in (
        f"checked for opt-outs in: {DUMP}; part of 0.jsonl.",
        f"No such filter is on record for: {DUMP}; part of 0.jsonl.",
        "| part of 0.jsonl | web: clean | blocklist of domains, URLs and words in URLs (it names 1 domain ",
        f"| {DUMP} | unknown |",
        f"They include the domains of {DUMP}",
        "Source code has",
        "No removal of a document",
    ):
        assert text in draft
    assert "| code |" not in draft
    assert not any(DUMP in line for line in draft.partition("## 3.")[2].splitlines() if line.startswith("|"))


@pytest.mark.slow
def test_code_dataset_is_named_by_its_input_glob_with_or_without_an_earlier_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, options in {"one": (), "two": ("--set", "inputs.earlier=one")}.items():
        (tmp_path / "trees" / name).mkdir(parents=True)
        (tmp_path / "trees" / name / "pyproject.toml").write_text('[project]\nlicense = "MIT"\n')
        (tmp_path / "trees" / name / "a.py").write_text(f"def {name}(value):\n    return {name} * value\n")
        words = ("--run-dir", name, "--set", "inputs.code=trees/*", *options)
        call("run", "code", *words, "--executor", "local")
        routes = list_routes(folders_of(str(tmp_path / name))["join"], "documents")
        assert [route.name for route in routes] == ["trees/*"]
