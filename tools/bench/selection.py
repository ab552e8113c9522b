r"""Held-out loss of small models on selected data and on a fitted mixture, against baselines at equal tokens.

    python -m tools.bench.selection --crawl "CRAWL/*.warc.gz" --language-model lid.176.ftz \
        --sources code.jsonl novels.jsonl --targets targets/wikipedia.jsonl targets/novels.jsonl

The pool is the sources, the crawl's pages that FineWeb's filters keep, and those that they reject. The first
half of each target's documents teaches the classifier and the fit; every loss is measured on the second half.

selection   the best tenth of the pool by `quality-classifier` and `quality-buckets`, against a random tenth
            and against as many tokens of the kept pages; a seed changes classifier, samples and training
mixture     the recipe `mixture`, against natural and equal shares

A row is the gain in nats per token, with a 95 % interval from the differences within each of three seeds. It
is ok if the interval is above 0. With --folder, finished jobs are kept for the next call.

Results:

The program trains small models at equal tokens, in 12 minutes of one core of an AMD EPYC. The pool has 4.3M
tokens: source code (43 %), pages that FineWeb's filters keep (16 %), pages that they reject, most for their
language (31 %), and novels (10 %). The targets are XQuAD's English Wikipedia paragraphs and further chapters
of the novels. Losses are measured on the held-out half of each target, in nats per token, as means of three
seeds.

    data                        target        loss   baseline        its loss  gain (95 % interval)
    best tenth by a classifier  Wikipedia     5.148  random tenth    5.701     0.55 (0.29 to 0.82)
                                                     kept pages      5.011     -0.14 (-0.24 to -0.04)
                                novels        4.601  random tenth    5.391     0.79 (0.45 to 1.13)
                                                     kept pages      5.348     0.75 (0.60 to 0.89)
    fitted mixture              mean of both  5.393  natural shares  6.020     0.63 (0.60 to 0.65)
                                                     equal shares    5.701     0.31 (0.26 to 0.36)
                                Wikipedia     5.560  natural shares  6.142     0.58 (0.55 to 0.62)
                                                     equal shares    5.899     0.34 (0.28 to 0.40)

- For Wikipedia, the classifier does worse than the kept pages. It learns from only 120 paragraphs, and 37 %
  of the bytes that it picks are code or rejected pages.
- The test on novels is easy: the pool has other chapters of the same books, and they are 83 % of the
  selection.
- The fitted mixture is 56 % kept pages, 37 % novels, 4 % rejected pages and 3 % code. The fit has R² of 0.99
  on held-out runs.
- The models have 0.57M parameters and read 400,000 tokens for selection, 134,000 for mixtures. At this size,
  most of a gain may come from language and vocabulary; larger models are not measured.

From documents to token shards, `quality-buckets` takes 5 CPU seconds and 185 MB of memory for 32 MB, and 36
seconds and 208 MB for 317 MB (`--executor local`, AMD EPYC, a given tokenizer, a budget of 1.5 times the
corpus).
"""

import argparse
import json
import math
import shutil
import statistics
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml
from tools.lib.program import Row, new_parser, new_row, report, work_folder
from tools.lib.runs import job_spec, print_versions, write_yaml
from tools.lib.tasks import piece_of

from tokenmill import recipes
from tokenmill.backends.local import LocalExecutor
from tokenmill.data.document import Document
from tokenmill.data.readers import read_documents
from tokenmill.evaluation.uncertainty import t_critical_value
from tokenmill.executors.control.driver import run_recipe
from tokenmill.tokens.shards import open_shards
from tokenmill.training.planning.scaling_rules import TrainingBudget, size_values, training_for, with_tokens

SEEDS, VOCAB_SIZE, TARGET_TOKENS = (1, 2, 3), 4096, 30_000
Losses = dict[str, dict[int, dict[str, float]]]
"""Data -> seed -> target -> nats per token."""


def run(recipe: str, folder: Path, settings: Mapping[str, Any], jobs: Sequence[str] = ()) -> Path:
    """Run a recipe, or some of its jobs; returns the folder of its results."""
    overrides = [f"{key}={json.dumps(value, default=str)}" for key, value in settings.items()]
    loaded = recipes.load_recipe(recipe, overrides)
    loaded = replace(loaded, jobs=tuple(job for job in loaded.jobs if not jobs or job.name in jobs))
    print(f"{loaded.name}: {folder.name}", file=sys.stderr, flush=True)
    run_recipe(loaded, str(folder), LocalExecutor())
    return folder / "latest"


def files(port: Path) -> list[Path]:
    """Files of a port."""
    return sorted(path for path in port.rglob("*") if path.is_file())


def documents(paths: Iterable[Path]) -> Iterator[Document]:
    """Documents of files."""
    return read_documents([piece_of(path, index) for index, path in enumerate(paths)])


def write(path: Path, found: Iterable[Document]) -> None:
    """Write texts with the file's name as their ``source``, unless an earlier call has."""
    if not path.exists():
        rows = (
            {"id": f"{path.stem}/{n}", "text": each.text, "source": path.stem} for n, each in enumerate(found)
        )
        path.parent.mkdir(exist_ok=True)
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def prepare(options: argparse.Namespace, folder: Path) -> None:
    """Write the folders ``pool``, ``examples`` and ``heldout``."""
    if not (folder / "pool/rejected.jsonl").exists():
        inputs = {"inputs.crawl": options.crawl, "inputs.language_model": options.language_model}
        web = run("fineweb", folder / "web", inputs, ("url_list", "extract", "filter"))
        write(folder / "pool/kept.jsonl", documents(files(web / "filter/documents")))
        rejected = documents([*files(web / "extract/rejected"), *files(web / "filter/rejected")])
        write(folder / "pool/rejected.jsonl", (each for each in rejected if each.text.strip()))
    for path in options.sources:
        write(folder / f"pool/{path.name.partition('.')[0]}.jsonl", documents([path]))
    for path in options.targets:
        found, name = list(documents([path])), path.name.partition(".")[0]
        write(folder / f"examples/{name}.jsonl", found[: len(found) // 2])
        write(folder / f"heldout/{name}.jsonl", found[len(found) // 2 :])


def mixture(folder: Path, flops: float, jobs: Sequence[str] = ()) -> Path:
    """Run the recipe ``mixture``, with its check on the held-out halves."""
    recipe = yaml.safe_load(Path(recipes.find_recipe("mixture")).read_text())
    recipe["inputs"]["heldout"] = str(folder / "heldout")
    inputs = {"documents": "heldout", "tokenizer": "tokenizer.tokenizer"}
    recipe["jobs"] = {
        "heldout-tokens": recipe["jobs"]["target-tokens"] | {"inputs": inputs},
        **recipe["jobs"],
    }
    settings = {
        "inputs.sources": folder / "pool",
        "inputs.targets": folder / "examples",
        "jobs.tokenizer.config.vocab_size": VOCAB_SIZE,
        "jobs.design.config.flops": flops,
        "jobs.design.config.target_tokens": TARGET_TOKENS,
        "jobs.check.inputs.targets": "heldout-tokens.train",
    }
    return run(str(write_yaml(folder / "mixture.yaml", recipe)), folder / "mixture", settings, jobs)


def score(options: argparse.Namespace, folder: Path, target: str, seed: int) -> str:
    """The pool, scored by a classifier of the target's examples against a tenth of the pool."""
    settings = {
        "inputs.good": folder / f"examples/{target}.jsonl",
        "inputs.crawl": folder / "pool",
        "inputs.language_model": options.language_model,
        "jobs.pages.inputs": {"source": "crawl"},
        "jobs.pages.config.blocks": [{"kind": "sample", "share": 0.1, "seed": seed}],
        "jobs.train.config.seed": seed,
        "jobs.chosen.inputs.documents": "crawl",
        "jobs.chosen.config.blocks": [{"kind": "classifier", "model_path": "input:model"}],
    }
    return (
        f"{run('quality-classifier', folder / f'scores-{target}-{seed}', settings).parent}:chosen.documents"
    )


def select(folder: Path, name: str, seed: int, scored: str, plan: Mapping[str, Any]) -> Path:
    """Run the recipe ``quality-buckets``."""
    settings = {
        "inputs.documents": scored,
        "inputs.tokenizer": f"{folder}/mixture:tokenizer.tokenizer",
        "jobs.histograms.config.score": {
            "key": "classifier.good",
            "group_key": "source" if "group_shares" in plan else "",
        },
        "jobs.plan.config": plan,
        "jobs.select.config.seed": seed,
        "jobs.tokens.config.heldout_share": 0,
    }
    return run("quality-buckets", folder / f"{name}-{seed}".replace(" ", "-"), settings)


def num_tokens(port: Path) -> int:
    """Tokens in the shards of a port."""
    return sum(shard.num_tokens for shard in open_shards(list(map(str, files(port)))))


def shares(selected: Sequence[Path]) -> str:
    """Shares of the sources in the bytes of some selections."""
    sizes: dict[str, int] = {}
    for each in documents(path for one in selected for path in files(one / "select/documents")):
        sizes[each.metadata["source"]] = sizes.get(each.metadata["source"], 0) + each.num_bytes
    return ", ".join(f"{name} {size / sum(sizes.values()):.0%}" for name, size in sorted(sizes.items()))


def train(
    folder: Path, sets: Mapping[str, Mapping[int, Path]], targets: Sequence[str], flops: float
) -> Losses:
    """Train on each set, as a swarm does, for as many tokens as the smallest has."""
    for name, seeds in sets.items():
        print(f"{name}: {shares(list(seeds.values()))}")
        for seed, results in seeds.items():
            shutil.copytree(results / "tokens/train", folder / f"sets/{name}-{seed}", dirs_exist_ok=True)
    size = min(map(num_tokens, (folder / "sets").iterdir()))
    budget = TrainingBudget(flops=flops, text_tokens=size, vocab_size=VOCAB_SIZE)
    training = with_tokens(replace(training_for(budget), bigram_init_steps=0), size, budget)
    training = replace(training, last_heldout_sequences=TARGET_TOKENS // training.seq_len)
    assert training.model is not None
    size = training.consumed_tokens(training.num_steps)
    print(f"{training.model.num_parameters:,} parameters, {size:,} tokens")
    runs = [{"name": name, "seed": seed, "weights": {f"{name}-{seed}": 1}} for name in sets for seed in SEEDS]
    design = folder / f"design-{flops:g}.json"
    design.write_text(json.dumps({"training": size_values(training), "targets": targets, "runs": runs}))
    inputs = {
        "design": design,
        "tokens": folder / "sets",
        "targets": f"{folder}/mixture:heldout-tokens.train",
    }
    entry = "tokenmill.training.mixing.swarm.run"
    swarm = job_spec(entry, {name: name for name in inputs}, mode="count", count=len(runs))
    recipe = {
        "name": "trainings",
        "inputs": {key: str(each) for key, each in inputs.items()},
        "jobs": {"swarm": swarm},
    }
    return losses_of(
        run(str(write_yaml(folder / "trainings.yaml", recipe)), folder / f"trainings-{flops:g}", {})
        / "swarm/runs"
    )


def losses_of(port: Path) -> Losses:
    """Losses of a swarm's runs, with their mean as ``all``; they are printed too."""
    losses: Losses = {}
    for each in (each for path in files(port) for each in json.loads(path.read_text())):
        own = each["losses"] | {"all": statistics.fmean(each["losses"].values())}
        losses.setdefault(each["name"], {})[each["seed"]] = own
    for name, seeds in losses.items():
        means = {target: statistics.fmean(seeds[seed][target] for seed in SEEDS) for target in own}
        print(f"loss of {name}:", ", ".join(f"{target} {mean:.3f}" for target, mean in means.items()))
    return losses


def gain(losses: Losses, name: str, baseline: str, target: str) -> Row:
    """Row of a comparison on one target."""
    gains = [losses[baseline][seed][target] - losses[name][seed][target] for seed in SEEDS]
    mean = statistics.fmean(gains)
    margin = t_critical_value(0.95, len(gains) - 1) * statistics.stdev(gains) / math.sqrt(len(gains))
    low, high = round(mean - margin, 3), round(mean + margin, 3)
    unit = f"nats per token ({low} to {high})"
    return new_row(
        f"{name} against {baseline}, on {target}", mean, unit, 3, low=low, high=high, ok=mean > margin
    )


def selection_rows(options: argparse.Namespace, folder: Path, targets: Sequence[str]) -> list[Row]:
    """Selection by a learned score against both baselines."""
    pool = mixture(folder, options.flops, ("heldout-tokens", "tokenizer", "tokens"))
    sample: dict[str, Any] = {"num_buckets": 1, "budget_tokens": num_tokens(pool / "tokens/train") // 10}
    baselines = {"random": sample, "kept pages": sample | {"group_shares": {"kept": 1}}}
    sets: dict[str, dict[int, Path]] = {}
    for seed in SEEDS:
        scored = {target: score(options, folder, target, seed) for target in targets}
        plans: dict[str, tuple[str, dict[str, Any]]]
        plans = {f"best for {target}": (scored[target], {"drop_share": 0.9}) for target in targets}
        plans |= {name: (scored[targets[0]], plan) for name, plan in baselines.items()}
        for name, (pool_port, plan) in plans.items():
            sets.setdefault(name, {})[seed] = select(folder, name, seed, pool_port, plan)
    losses = train(folder, sets, targets, options.flops)
    return [gain(losses, f"best for {target}", name, target) for target in targets for name in baselines]


def mixture_rows(options: argparse.Namespace, folder: Path, targets: Sequence[str]) -> list[Row]:
    """The fitted mixture against natural and equal shares."""
    results = mixture(folder, options.flops)
    design, fit = (json.loads(files(results / "fit" / port)[0].read_text()) for port in ("design", "fit"))
    print("tokens:", design["sources"], "\nerrors of the fit:", fit["errors"])
    for name, weights in {each["name"]: each["weights"] for each in design["runs"]}.items():
        print(f"{name}:", ", ".join(f"{source} {weight:.0%}" for source, weight in weights.items()))
    losses = losses_of(results / "check/runs")
    return [
        gain(losses, "fitted", name, target) for target in ("all", *targets) for name in ("natural", "equal")
    ]


def main() -> int:
    """Run the comparisons."""
    parts = {"selection": selection_rows, "mixture": mixture_rows}
    parser = new_parser(__doc__)
    parser.add_argument("--crawl", required=True, help="WARC files: a path or a glob")
    parser.add_argument("--language-model", type=Path, required=True, help="lid.176.ftz")
    parser.add_argument("--sources", type=Path, nargs="*", default=[], help="a file of documents for each")
    parser.add_argument("--targets", type=Path, nargs="+", required=True, help="the same, of English text")
    parser.add_argument("--flops", type=float, default=2.5e11, help="budget that sizes the models")
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--folder", type=Path, help="work folder to keep")
    options = parser.parse_args()
    print_versions()
    with work_folder(options.folder) as folder:
        prepare(options, folder)
        targets = [path.stem for path in files(folder / "heldout")]
        chosen = [part for name, part in parts.items() if options.only in (None, name)]
        return report(
            "selection", [row for part in chosen for row in part(options, folder, targets)], table=True
        )


if __name__ == "__main__":
    sys.exit(main())
