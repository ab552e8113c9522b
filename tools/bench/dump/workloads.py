"""CPU time of the jobs and passes behind the plan of ten dumps, at two sizes, all in this process.

Extraction reads real archives. Later jobs read real text, cut into pages, since a few archives leave them too
little. The jobs on tables read made-up signatures, which have a million documents in a few seconds.
"""

import contextlib
import html
import io
import itertools
import random
import shutil
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from tools.lib.runs import write_yaml
from tools.lib.tasks import new_task, piece_of

from tokenmill import cli, recipes, storage
from tokenmill.api.passes.runner import PassPlace
from tokenmill.api.training_summary.pretraining import PretrainingCount
from tokenmill.backends.local import LocalExecutor
from tokenmill.data.dedup import clusters, minhash, sweeps
from tokenmill.data.dedup.buckets import BucketsConfig
from tokenmill.data.dedup.clusters import ClustersConfig
from tokenmill.data.dedup.clusters.stages import SharedStages
from tokenmill.data.dedup.components import forest
from tokenmill.data.dedup.signatures import Band, Numbering, Signatures, write_signatures
from tokenmill.data.dedup.tables import write_table
from tokenmill.data.dedup.workloads import CLUSTERS_DIVISION, SIGNATURE_BYTES
from tokenmill.data.document import Document
from tokenmill.data.readers import read_documents
from tokenmill.data.stats import collect
from tokenmill.data.stats.measures import measure
from tokenmill.data.stats.shard_tallies import ShardValues
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.planning.forecast import Forecast
from tokenmill.operations.passes.steps import Step, StepItem, StepLoad, StepRunner
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe, Sharding, Task
from tokenmill.run_folder.jobs.workload import workload_of
from tokenmill.run_folder.reading import folders_of

PAGE_CHARACTERS = 2500
NUM_PAGES = 1000
NUM_SIGNED = 100_000
"""Pages and signed documents at the smaller size."""
NUM_CLUSTERED = 6_000_000
"""Clustered documents at the smaller size, which are more than the default memory holds."""
NUM_CLUSTER_SHARDS = 8
"""With the 64 of ten dumps, a shard's documents would fit the processor's cache here."""
NUM_BAND_SHARDS = 400
"""Files of pairs that ten dumps have for each band; the larger size has as many."""
NUM_RECORDED = 32
"""The records of a run at the smaller size, in units of those of a shard."""
NUM_FIXED_RECORDS = 20
"""The part of them that a run has however few its shards are."""
RECORD_STEPS = ("excerpts", "records", "logs")
"""Their input grows with the shards of a run, and not with its text."""
NUM_SAMPLED = 25_000
"""Documents that the statistics of web measure in a shard of 500 MB."""
DUPLICATE_SHARE = 0.25
REMOVED = "removed.example"
SEQ_LEN = 1024


@dataclass
class Timing:
    """The work of one job or step at one size."""

    num_bytes: float = 0.0
    seconds: float = 0.0
    declared_seconds: float = 0.0

    def add(self, num_bytes: float, seconds: float, declared_seconds: float) -> None:
        """Add a further call."""
        self.num_bytes += num_bytes
        self.seconds += seconds
        self.declared_seconds += declared_seconds


def load(name: str, model: Path, *settings: str) -> Recipe:
    """Return web or dclm; the language model stands in for DCLM's classifier."""
    more = [f"inputs.classifier={model}", "jobs.select.config.blocks.0.keep=[{label: en, min_score: 0.5}]"]
    return recipes.load_recipe(
        name, [f"inputs.language_model={model}", *settings, *(more if name == "dclm" else [])]
    )


def count_moved_bytes() -> int:
    """Return the bytes that this process has read and written."""
    counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counts["rchar"]) + int(counts["wchar"])


def read_pages(text: Path) -> Iterator[bytes]:
    """Yield pages of many domains as JSON lines; some repeat an earlier one, and a hundredth are removed."""
    chance = random.Random(0)
    texts = (
        document.text[start : start + PAGE_CHARACTERS]
        for document in read_documents([piece_of(text)])
        for start in range(0, len(document.text) - PAGE_CHARACTERS, PAGE_CHARACTERS)
    )
    pages: list[str] = []
    for number, part in enumerate(texts):
        page = "".join(f"<p>{html.escape(line)}</p>" for line in part.split("\n"))
        pages.append(chance.choice(pages) if pages and chance.random() < DUPLICATE_SHARE else page)
        domain = f"site{chance.randrange(10**6)}.example" if number % 100 else REMOVED
        yield storage.dump_json({"id": str(number), "url": f"https://{domain}/{number}", "text": pages[-1]})


class Measurement(StepRunner):
    """All jobs and steps at ``times`` the smaller size.

    Attributes:
        timings: by "RECIPE JOB" or "COMMAND STEP".
        loads: of each call of a step, by command.
        stored_bytes: outputs of the run that the passes have read.
        num_shards: its shards.
        cluster_traffic: bytes that the divided clusters read and write, per byte of signatures.
        cluster_scratch: the same for their scratch files.
    """

    def __init__(self, folder: Path, times: int, archives: Sequence[Path], text: Path, model: Path) -> None:
        self.timings: dict[str, Timing] = defaultdict(Timing)
        self.loads: dict[str, list[StepLoad]] = defaultdict(list)
        self._folder = folder
        self._times = times
        self._command = ""
        folder.mkdir()
        self._run_recipes(archives, text, model)
        self._manifests = {
            name: each.manifest() or {} for name, each in folders_of(str(folder / "web")).items()
        }
        self.stored_bytes = sum(
            file["bytes"] for each in self._manifests.values() for file in each["outputs"]
        )
        self.num_shards = sum(each["num_shards"] for each in self._manifests.values())
        self._run_tables()
        self._run_clusters()
        self._run_passes()
        self._run_records(model)

    def _run_recipes(self, archives: Sequence[Path], text: Path, model: Path) -> None:
        folder = self._folder
        pages = list(itertools.islice(read_pages(text), self._times * NUM_PAGES))
        if len(pages) < self._times * NUM_PAGES:
            raise SystemExit(f"{text} has {len(pages):,} pages of text, of {self._times * NUM_PAGES:,}")
        (folder / "pages.jsonl").write_bytes(b"".join(pages))
        (folder / "next.jsonl").write_bytes(b"".join(pages[::10]).replace(REMOVED.encode(), b"next.example"))
        for number in range(self._times):
            (folder / f"{number}.warc.gz").symlink_to(archives[number % len(archives)])
        for name in ("web", "dclm"):
            self._run(load(name, model, f"inputs.crawl={folder}/pages.jsonl"), name)
            crawling = load(name, model, f"inputs.crawl={folder}/*.warc.gz")
            self._run(replace(crawling, jobs=crawling.jobs[:2]), f"{name}-crawl")
        following = load("web", model, f"inputs.crawl={folder}/next.jsonl", f"inputs.earlier={folder}/web")
        run_recipe(following, str(folder / "next"), LocalExecutor())

    def _run(self, recipe: Recipe, name: str) -> None:
        run_url = str(self._folder / name)
        run_recipe(recipe, run_url, LocalExecutor())
        nodes = lay_out(recipe, run_url)
        for job, node in nodes.items():
            size = Forecast(nodes).size(job)
            if size.seconds:
                seconds = sum(commit["cpu_seconds"] for commit in node.folder.commits())
                self.timings[f"{recipe.name} {job}"] = Timing(size.input_bytes, seconds, size.seconds)

    def _call(self, name: str, entry: Any, config: Any, **inputs: Sequence[Path]) -> None:
        """Time an entry, whose workload refers to the first input."""
        task = new_task(self._folder / name, **inputs)
        began = time.process_time()
        entry(config, task)
        seconds = time.process_time() - began
        sizes = {key: sum(path.stat().st_size for path in paths) for key, paths in inputs.items()}
        own = next(iter(sizes.values()))
        declared = workload_of(entry, config)
        assert declared is not None
        declared = declared.including({key: size / own for key, size in sizes.items()})
        self.timings[name] = Timing(own, seconds, declared.seconds(own))

    def _write_signatures(self, seed: int) -> Path:
        chance = np.random.default_rng(seed)
        count = self._times * NUM_SIGNED
        documents = chance.integers(0, 2**63, (count, 4), np.uint64)
        documents[:, 0] = np.arange(count)
        copies = np.flatnonzero(chance.random(count) < DUPLICATE_SHARE)
        originals = chance.integers(0, count, len(copies))
        bands = []
        for _ in range(minhash.SignaturesConfig.num_bands):
            hashes = chance.integers(0, 2**64, count, np.uint64)
            hashes[copies] = hashes[originals]
            order = np.argsort(hashes)
            hashes = hashes[order]
            bands.append(Band(hashes=hashes, checks=hashes, numbers=order))
        runs = np.array([[0, count - 1, count]], np.uint64)
        path = self._folder / f"{seed}.table"
        with path.open("wb") as file:
            write_signatures(file, Signatures(settings=1, bands=bands, documents=documents, runs=runs))
        return path

    def _write_tallies(self) -> Path:
        """Write the tallies of a shard of real size; those of a few pages have far emptier histograms."""
        chance = random.Random(0)
        pages = read_documents([piece_of(self._folder / "pages.jsonl")])
        cut = (Document(id="", text=page.text[: chance.randint(200, PAGE_CHARACTERS)]) for page in pages)
        measures = [measure(page, None) for page in itertools.islice(cut, NUM_PAGES)]
        values = ShardValues(collect.StatisticsConfig.groups)
        for _ in range(NUM_SAMPLED):
            domain, suffix = (str(int(count ** chance.random())) for count in (100_000, 300))  # Zipf's law
            values.add(
                {"all": "all", "domain": domain, "suffix": suffix, "language": "en"}, chance.choice(measures)
            )
        path = self._folder / "shard.tallies"
        with path.open("wb") as file:
            values.write(file, collect.StatisticsConfig.max_groups)
        return path

    def _run_tables(self) -> None:
        signed = [self._write_signatures(0)]
        self._call("web buckets", minhash.run_buckets, BucketsConfig(), signatures=signed)
        config = BucketsConfig(index="index")
        self._call(
            "tenth buckets",
            minhash.run_buckets,
            config,
            signatures=signed,
            index=9 * [self._write_signatures(1)],
        )
        tallies = self._write_tallies()
        self._call(
            "web statistics", collect.run_merge, collect.SummaryConfig(), tallies=3 * self._times * [tallies]
        )

    def _run_clusters(self) -> None:
        """Cluster as for ten dumps: in ranges of real size that share mailboxes, with numbers of 64 bits."""
        chance = np.random.default_rng(0)
        folder, count = self._folder / "web clusters", self._times * NUM_CLUSTERED
        folder.mkdir()
        none = np.empty(0, np.uint64)
        bands = [Band(hashes=none, checks=none, numbers=none)]  # the job does not read them
        signed = {first: folder / f"{first}.table" for first in range(0, count, NUM_CLUSTERED)}
        for first, path in signed.items():
            documents = chance.integers(0, 2**63, (NUM_CLUSTERED, 4), np.uint64)
            documents[:, 0] = np.arange(first, first + NUM_CLUSTERED)
            runs = np.array([[first, first + NUM_CLUSTERED - 1, NUM_CLUSTERED]], np.uint64)
            with path.open("wb") as file:
                write_signatures(file, Signatures(settings=1, bands=bands, documents=documents, runs=runs))
        drawn = chance.integers(0, count, (int(DUPLICATE_SHARE * count), 2), np.uint32)
        pairs = forest(drawn, count)
        tables = [folder / f"{number}.pairs" for number in range(NUM_BAND_SHARDS * self._times // 10)]
        for number, path in enumerate(tables):
            with path.open("wb") as file:
                write_table(file, "pairs", pairs[number :: len(tables)])
        with (
            mock.patch.object(Numbering, "dtype", np.dtype(np.uint64)),
            mock.patch.object(sweeps, "_MAX_BOXES", 11),  # both sizes then take two levels, as ten dumps do
        ):
            self._call(
                folder.name,
                minhash.run_clusters,
                ClustersConfig(),
                signatures=list(signed.values()),
                pairs=minhash.SignaturesConfig.num_bands * tables,  # every band finds each pair again
            )
            # Bands that link the members of a cluster in another way leave pairs for further rounds.
            others = [path.with_suffix(".others") for path in tables]
            for number, path in enumerate(others):
                with path.open("wb") as file:
                    write_table(file, "pairs", forest(drawn[number :: len(others)], count))
            halves = minhash.SignaturesConfig.num_bands // 2 * [*tables, *others]
            self._run_divided(new_task(folder / "divided", signatures=list(signed.values()), pairs=halves))
        shutil.rmtree(folder)
        # The workload refers to signatures with their bands, such as those of the buckets.
        timing = self.timings[folder.name]
        num_bytes = self.timings["web buckets"].num_bytes * NUM_CLUSTERED / NUM_SIGNED
        timing.declared_seconds *= num_bytes / timing.num_bytes
        timing.num_bytes = num_bytes

    def _run_divided(self, task: Task) -> None:
        """Time the shards of the clusters in turn, as if all waited for the slowest step of each stage."""
        slowest: dict[str, float] = defaultdict(float)

        def timed(function: Any, name: str = "") -> Any:
            def call(*arguments: Any) -> Any:
                began = time.process_time()
                result = function(*arguments)
                stage = name or arguments[1]
                slowest[stage] = max(slowest[stage], time.process_time() - began)
                return result

            return call

        job = replace(task.job, sharding=Sharding(mode="whole"))
        task = replace(task, job=job, num_shards=NUM_CLUSTER_SHARDS)
        moved_before = count_moved_bytes()
        with (
            mock.patch.object(clusters, "_count_parts", return_value=1),  # as for signatures with their bands
            mock.patch.object(SharedStages, "_work", timed(SharedStages._work)),
        ):
            for index in range(NUM_CLUSTER_SHARDS):
                # The first shard does all stages, so the others only read their records and write.
                entry = timed(minhash.run_clusters, "write") if index else minhash.run_clusters
                entry(ClustersConfig(), replace(task, shard=replace(task.shard, index=index)))
        num_bytes = self._times * NUM_CLUSTERED * SIGNATURE_BYTES
        self.cluster_traffic = (count_moved_bytes() - moved_before) / num_bytes
        self.cluster_scratch = (
            sum(each.num_bytes for each in storage.list_files(task.progress_url)) / num_bytes
        )
        self.timings["divided clusters"] = Timing(
            num_bytes,
            NUM_CLUSTER_SHARDS * sum(slowest.values()),
            CLUSTERS_DIVISION.seconds_per_gb * num_bytes / 1e9,
        )

    def _run_records(self, model: Path) -> None:
        """Time the steps on records in a run of many shards, since the other runs have few at both sizes."""
        pages = (self._folder / "pages.jsonl").read_bytes().splitlines(keepends=True)
        for number in range(self._times * NUM_RECORDED - NUM_FIXED_RECORDS):
            (self._folder / f"few{number:04d}.jsonl").write_bytes(b"".join(pages[5 * number :][:5]))
        cut = ("jobs.extract.sharding.target_bytes=1", "jobs.extract.sharding.split_files=false")
        recipe = load("web", model, f"inputs.crawl={self._folder}/few*.jsonl", *cut)
        run = str(self._folder / "records")
        run_recipe(replace(recipe, jobs=recipe.jobs[:2]), run, LocalExecutor())
        timings: dict[str, Timing] = defaultdict(Timing)
        with mock.patch.multiple(self, timings=timings, loads=defaultdict(list)):
            self._remove(run)
        self.timings.update({name: each for name, each in timings.items() if name.endswith(RECORD_STEPS)})

    def _run_passes(self) -> None:
        run = str(self._folder / "web")
        config = {
            "preset": "llama-10m",
            "seq_len": SEQ_LEN,
            "batch_size": 1,
            "microbatch_size": 1,
            "num_steps": 1,
            "schedule": {"warmup_steps": 0},
        }
        job = {
            "entry": "tokenmill.training.trainer.run",
            "layout": "gang",
            "inputs": {"tokens": "tokens"},
            "config": config,
        }
        values = {"name": "model", "inputs": {"tokens": f"{run}:tokens.train"}, "jobs": {"train": job}}
        model = str(self._folder / "model")
        run_recipe(
            recipes.load_recipe(str(write_yaml(self._folder / "model.yaml", values))), model, LocalExecutor()
        )
        # The order of samples is a pure function, so a whole epoch can be counted without training it.
        num_steps = int(self._manifests["tokens"]["counters"]["train_tokens"]) // SEQ_LEN - 1
        add = PretrainingCount.add
        with mock.patch.object(PretrainingCount, "add", lambda own, stretch, _: add(own, stretch, num_steps)):
            self._run_command("training-summary", model)
        self._run_command("verify", run)
        self._remove(run)
        self._remove(str(self._folder / "next"))

    def _remove(self, run: str) -> None:
        rules = ("--domain", REMOVED, "--text", "a sentence that no page has")
        self._run_command("remove", run, *rules, "--reason", "bench", "--yes")

    def _run_command(self, *words: str) -> None:
        self._command = words[0]
        with (
            mock.patch.object(PassPlace, "open", return_value=contextlib.nullcontext(self)),
            contextlib.redirect_stdout(io.StringIO()),
        ):
            if cli.app([*words, "--quiet"], standalone_mode=False):
                raise SystemExit(f"failed: tokenmill {' '.join(words)}")

    def is_job(self, load: StepLoad) -> bool:
        """Let every step come to ``run``."""
        return True

    def run(self, step: Step, shared: Any, items: Sequence[StepItem]) -> Iterator[Any]:
        """Run a step, and note its time."""
        began = time.process_time()
        results = list(super().run(step, shared, items))
        if items:
            load = StepLoad.of(step, (item.num_bytes for item in items))
            self.timings[f"{self._command} {load.name}"].add(
                load.num_bytes, time.process_time() - began, load.seconds
            )
            self.loads[self._command].append(load)
        return iter(results)
