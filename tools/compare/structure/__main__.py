"""Check that the recipe web keeps code, tables and formulas whole, and what a small model gains by it.

    python -m tools.compare.structure
    python -m tools.compare.structure --before CHECKOUT

Runs web on real articles, threads, listings and software manuals. Of the pages in English, those with code,
tables or formulas should reach the last documents nearly as often as the others, and their code as it was
extracted. With --before, the web of that checkout runs too, from its own .venv; on the result of each, the
same model is trained for as many tokens of one tokenizer, and scored on texts of other origins.

Results:

The program runs `web` without `keep_prose` on 1,811 real articles, threads, listings and manual pages. The
extractor and `keep_structure` were developed on these sites, and a crawl has far fewer manuals.

Among English pages, `web` keeps 80 % of 174 with code, 77 % of 83 with tables, 84 % of 37 with formulas, and
74 % of 913 others. All 12,721 lines of code of the kept pages reach the last documents as they were
extracted. `chat-model` replaces personal data in 1 of 1,177 code blocks of software manuals.

At equal tokens, keeping structure means that a model reads less prose. Compared with filters that drop most
such pages, the loss is 1 to 2 % higher on Wikipedia and novels, and over a quarter lower on source files and
MATH-500 (option `--before`, three seeds). The model has two layers of width 64 and reads 1.2 million tokens,
so it learns notation and shows nothing about reasoning.
"""

import json
import statistics
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from markdown_it import MarkdownIt
from tools.compare.structure.pages import HELDOUT, read_heldout, write_crawl
from tools.compare.structure.runs import Documents, read_port, run_web, write_texts
from tools.lib.extraction_pages import MANUALS_CACHE
from tools.lib.program import ROOT, TOKENMILL, Row, new_parser, new_row, report, shared_data, work_folder
from tools.lib.runs import job_spec, output_files, print_versions, run_cli, write_yaml

from tokenmill.data.text.prose import prose_of
from tokenmill.run_folder.reading import folders_of

KINDS = ("code", "tables", "formulas")
MIN_RATIO = 0.75
SEEDS = (0, 1, 2)
VOCAB_SIZE = 1024
MODEL = {"hidden_size": 64, "num_layers": 2, "num_heads": 2, "num_kv_heads": 2, "head_dim": 32}
TRAINER = {
    "model": MODEL | {"vocab_size": VOCAB_SIZE, "intermediate_size": 128},
    "seq_len": 64,
    "batch_size": 16,
    "microbatch_size": 16,
    "schedule": {"shape": "cosine", "peak_learning_rate": 5e-3, "warmup_steps": 20, "min_ratio": 0.1},
}


def keep_rates(extracted: Documents, results: Mapping[str, Documents]) -> list[Row]:
    """Share of the English pages of each kind that is kept, against that of the other pages."""
    english = {name: page for name, page in extracted.items() if page.metadata.get("language") == "en"}
    groups = {kind: {name for name in english if kind in prose_of(english[name]).kinds} for kind in KINDS}
    groups["others"] = set(english).difference(*groups.values())
    rates = {}
    for kind, names in groups.items():
        shares = {side: len(names & kept.keys()) / max(1, len(names)) for side, kept in results.items()}
        print(f"{kind}: {len(names)} pages; kept", *(f"{side} {share:.0%}" for side, share in shares.items()))
        rates[kind] = shares["now"]
    work = "rate of kept pages with {}, to that of the remaining pages"
    return [
        new_row(work.format(kind), rates[kind] / rates["others"], "times", 2, at_least=MIN_RATIO)
        for kind in KINDS
    ]


def code_lines(text: str) -> Counter[str]:
    """Lines of fenced code, found by another parser than that of the filters."""
    tokens = MarkdownIt("zero").enable("fence").parse(text)
    return Counter(line for token in tokens if token.type == "fence" for line in token.content.splitlines())


def changed_code(extracted: Documents, kept: Documents) -> list[Row]:
    """Lines of code of the kept pages that are missing from the last documents, or differ there."""
    num_lines = num_changed = 0
    for name, document in kept.items():
        lines = code_lines(extracted[name].text)
        changed = lines - code_lines(document.text)
        num_lines += lines.total()
        num_changed += changed.total()
        if changed:
            print(f"{document.url}: {changed.total()} changed, such as {next(iter(changed))[:100]!r}")
    work = f"changed or lost of {num_lines:,} lines of code"
    return [new_row(work, num_changed, "lines", at_most=0, ok=num_lines > 0 and not num_changed)]


def training_recipe(inputs: Mapping[str, str], num_steps: int) -> dict[str, Any]:
    """A model for each side and seed. The tokenizer learns from both sides, so that it favours neither."""
    shared = {"tokenizer": "tokenizer.tokenizer"}
    tokenize = "tokenmill.data.tokenize"
    jobs = {"tokenizer": job_spec(f"{tokenize}.run_train", {"documents": "both"}, {"vocab_size": VOCAB_SIZE})}
    for name in inputs:
        jobs[f"tokens-{name}"] = job_spec(
            f"{tokenize}.run", shared | {"documents": name}, {"heldout_share": 0.0}
        )
    for side, seed in ((side, seed) for side in ("before", "now") for seed in SEEDS):
        jobs[f"{side}-{seed}"] = {
            "entry": "tokenmill.training.trainer.run",
            "inputs": {"tokens": f"tokens-{side}.train"},
            "config": TRAINER | {"seed": seed, "num_steps": num_steps},
            "layout": "gang",
            "resources": {"tasks": 1},
        }
        for name in HELDOUT:
            scored = shared | {"checkpoint": f"{side}-{seed}.checkpoint", "heldout": f"tokens-{name}.train"}
            jobs[f"{side}-{seed}-{name}"] = job_spec("tokenmill.evaluation.runner.run", scored)
    return {
        "name": "structure",
        "inputs": {**inputs, "both": [inputs["before"], inputs["now"]]},
        "jobs": jobs,
    }


def read_loss(run: Path, job: str) -> float:
    """Bits per byte of an evaluation."""
    results = json.loads(output_files(folders_of(str(run))[job])["results/results.json"].read_text())
    return float(results["tasks"]["heldout"]["metrics"]["bits_per_byte"]["value"])


def heldout_losses(results: Mapping[str, Documents], data: Path, folder: Path, num_steps: int) -> list[Row]:
    """Train and score; a row is ok if the mean loss is no higher than before."""
    texts = {side: [document.text for document in kept.values()] for side, kept in results.items()}
    texts |= {name: read_heldout(data / path) for name, path in HELDOUT.items()}
    inputs = {name: write_texts(folder / f"{name}.jsonl", some) for name, some in texts.items()}
    run = folder / "models"
    recipe = write_yaml(folder / "models.yaml", training_recipe(inputs, num_steps))
    run_cli("run", recipe, "--run-dir", run, "--executor=local")
    rows = []
    for name in HELDOUT:
        losses = {side: [read_loss(run, f"{side}-{seed}-{name}") for seed in SEEDS] for side in results}
        means = {side: statistics.mean(values) for side, values in losses.items()}
        print(
            f"{name}:",
            *(f"{side} {means[side]:.3f} ± {statistics.stdev(losses[side]):.3f}" for side in losses),
        )
        fields = {"peer": means["before"], "ratio": means["now"] / means["before"], "seeds": losses}
        rows.append(
            new_row(f"held-out loss on {name}", means["now"], "bits per byte", 3, at_most=1.0, **fields)
        )
    return rows


def main() -> int:
    """Run, print, and end with one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("--before", type=Path, help="checkout of an earlier release, with its .venv")
    parser.add_argument("--data", type=Path, default=shared_data(), help="folder of real pages and texts")
    parser.add_argument(
        "--manuals", type=Path, default=ROOT / MANUALS_CACHE, help="cache of Debian's manuals"
    )
    parser.add_argument("--manual-pages", type=int, default=10, help="pages of each manual")
    parser.add_argument("--steps", type=int, default=1200, help="steps of each training")
    parser.add_argument("--work", type=Path, help="folder of the runs, kept; otherwise a temporary one")
    options = parser.parse_args()
    data = options.data.resolve()
    commands = {"before": str(options.before.resolve() / ".venv/bin/tokenmill")} if options.before else {}
    for needed in (data / "page_types", *commands.values()):
        if not Path(needed).exists():
            parser.error(f"{needed} is missing; see --data and --before")
    commands["now"] = TOKENMILL
    print_versions()
    with work_folder(options.work) as folder:
        crawl = write_crawl(
            data, options.manuals, options.manual_pages, folder / f"crawl-{options.manual_pages}"
        )
        results = {side: run_web(command, folder / side, crawl, data) for side, command in commands.items()}
        extracted = read_port(folder / "now", "extract") | read_port(folder / "now", "extract", "rejected")
        rows = keep_rates(extracted, results) + changed_code(extracted, results["now"])
        rows += heldout_losses(results, data, folder, options.steps) if options.before else []
    return report("structure", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
