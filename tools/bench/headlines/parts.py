"""The headlines other than fine-tuning. docs/reference/performance.md says how the two sides differ.

Each timed program first runs on a small input, which compiles its bytecode and kernels. A row's field
``checked`` has the values by which it is ok.
"""

import gzip
import json
import math
import statistics
import subprocess
import sys
from argparse import Namespace
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.metadata import version
from itertools import islice
from pathlib import Path
from typing import Any

from huggingface_hub import hf_hub_download
from tools.bench.commands import nanogpt
from tools.bench.commands.__main__ import Bench, compare_training
from tools.bench.data.crawl import crawled_pages
from tools.bench.data.recipe import count_tokens, run_recipe
from tools.compare.harness import model_folder
from tools.lib.meter import KEEP_FREED_MEMORY, ONE_THREAD, measure
from tools.lib.program import ROOT, TOKENMILL, Row, new_row, shared_data
from tools.lib.runs import write_yaml

from tokenmill.data.classifiers import language_id
from tokenmill.evaluation.harness.catalog import package_folder

HERE = Path(__file__).resolve().parent
DATA = shared_data().resolve()
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OFFLINE = ("env", *ONE_THREAD, "HF_HUB_OFFLINE=1")
NUM_WARC_FILES = 6
NUM_SAMPLE_PAGES = 40
MAX_TOKEN_DIFFERENCE = 0.1
"""The two sides have different releases of trafilatura, so their texts are not equal."""
BEST_MODES = {"2.3.1": ("precision", "precision", "defaults")}
"""Release of trafilatura -> its best mode on each set of pages, as tools.compare.extraction finds it.
Any other release runs in all modes, which takes four times as long."""
NUM_QUESTIONS = 150


@dataclass(frozen=True, kw_only=True)
class Setting:
    """A part's own folder, the folder of the peers, and the size."""

    folder: Path
    peers: Path
    is_tiny: bool


def speed_row(work: str, seconds: float, peer: float, **fields: Any) -> Row:
    """Return the row of two commands' CPU times."""
    return new_row(work, seconds, "CPU seconds", 1, peer=round(peer, 1), **fields)


def compile_kernels(*recipes: str) -> None:
    """Compile now, since a warm-up ends its background compiler, and the timed run would pay for the rest."""
    subprocess.run([TOKENMILL, "compile", *recipes], check=True)


def measure_crawl(setting: Setting) -> Iterator[Row]:
    """Yield the rows of ``fineweb`` and ``web`` against FineWeb's pipeline in datatrove."""
    compile_kernels("fineweb", "web")
    language_id.obtain(is_needed=True, setting="language_model")
    tokenizer = hf_hub_download("openai-community/gpt2", "tokenizer.json")
    crawl = sorted(DATA.glob("crawl-data/**/*.warc.gz"))[:NUM_WARC_FILES]
    sample = setting.folder / "sample.warc.gz"
    sample.write_bytes(b"".join(page.records for page in islice(crawled_pages(crawl[0]), NUM_SAMPLE_PAGES)))
    out = setting.folder / "out"
    script = ["env", *ONE_THREAD, setting.peers / "datatrove/bin/python", HERE / "crawl_peer.py"]
    inputs = [[sample]] if setting.is_tiny else [[sample], crawl]
    for files in inputs:
        runs = {recipe: run_recipe(out, ROOT, recipe, files, tokenizer) for recipe in ("fineweb", "web")}
        peer = measure([*script, out, language_id.cache_path(), tokenizer, *files], out)
    peer_tokens = count_tokens(out / "tokens", "*.ds")
    num_bytes = sum(path.stat().st_size for path in inputs[-1])
    works = {
        "fineweb": f"`fineweb`: {num_bytes / 1e6:.1f} MB of crawl to tokens",
        "web": "`web`, a different pipeline, on that crawl",
    }
    tolerance = 0.25 if setting.is_tiny else MAX_TOKEN_DIFFERENCE  # in the sample, a single page weighs much
    for recipe, run in runs.items():
        is_close = math.isclose(run["tokens"], peer_tokens, rel_tol=tolerance)
        is_ok = is_close or (recipe == "web" and run["tokens"] > peer_tokens)
        fields = {
            "recipe": recipe,
            "crawl_bytes": num_bytes,
            "checked": {"tokens": [run["tokens"], peer_tokens]},
        }
        yield speed_row(works[recipe], run["cpu_seconds"], peer.seconds, ok=is_ok, **fields)


def measure_extraction(setting: Setting) -> Iterator[Row]:
    """Yield the cross-validated F1 of ``fast`` against that of trafilatura's best mode."""
    # deferred: only this part needs LightGBM and scikit-learn
    from tools.compare.extraction.__main__ import all_scores, find_best_mode, split_articles, theirs
    from tools.compare.extraction.peer import TRAFILATURA_MODES
    from tools.lib.extraction_labels import label_pages
    from tools.lib.extraction_pages import MANUALS_CACHE, read_manuals, read_other_types, read_pages
    from tools.lib.extraction_training import held_out_texts

    stride = 30 if setting.is_tiny else 1
    articles = list(read_pages(DATA))[::stride]
    manuals = [] if setting.is_tiny else list(read_manuals(ROOT / MANUALS_CACHE))
    others = list(read_other_types(DATA))[::stride]
    texts = held_out_texts(label_pages([*articles, *manuals, *others]), 2 if setting.is_tiny else 5)
    sets = {f"articles in {name}": pages for name, pages in split_articles(articles).items()}
    sets["other pages"] = others
    best = BEST_MODES.get(version("trafilatura"))
    for number, (name, pages) in enumerate(sets.items()):
        modes = [f"trafilatura {best[number]}"] if best else list(TRAFILATURA_MODES)
        answers = {}
        for mode in modes:
            if (found := theirs(mode, pages, sys.executable)) is None:
                sys.exit(f"error: {mode} failed on the {name}")
            answers[mode.removeprefix("trafilatura ")] = found
        mode, peer = find_best_mode(answers, pages)
        scores = all_scores(texts, pages)
        work = f"extraction F1, {len(scores)} {name}"
        yield new_row(work, statistics.mean(scores), "F1", peer=peer, mode=mode, ok=peer > 0)


def measure_pretraining(setting: Setting) -> Iterator[Row]:
    """Yield the rows of two models against nanoGPT. Compiling would slow both sides of so short a run."""
    num_steps = 2 if setting.is_tiny else nanogpt.NUM_STEPS
    works = {"gpt2": f"pretraining a tiny GPT-2, {num_steps} steps", "llama": "our usual Llama of that size"}
    options = Namespace(
        only=["train"],
        modes=["eager"],
        model=list(works),
        rounds=1,
        data=DATA,
        nanogpt=setting.peers / "nanoGPT",
    )
    rows = list(compare_training(Bench(options, setting.folder), num_steps))
    for work, size, time in zip(works.values(), rows[::2], rows[1::2], strict=True):
        checked = {"parameters": [size["value"], size["peer"]]}
        yield speed_row(work, time["value"], time["peer"], checked=checked, ok=size["ok"])


def measure_evaluation(setting: Setting) -> Iterator[Row]:
    """Yield the row of ``tokenmill evaluate`` against lm_eval, each with its own definition of ARC-Easy."""
    compile_kernels("evaluate")
    model = model_folder(MODEL)
    out = setting.folder / "out"
    questions = setting.folder / "arc_easy.validation.jsonl"
    lines = gzip.decompress((DATA / f"eval/suite/{questions.name}.gz").read_bytes()).splitlines(keepends=True)
    task: dict[str, Any] = dict.fromkeys(("dataset_name", "tag", "training_split", "validation_split"))
    task |= {"include": str(package_folder() / "tasks/arc/arc_easy.yaml"), "task": "local_arc"}
    task |= {"dataset_path": "json", "dataset_kwargs": {"data_files": {"test": str(questions)}}}
    command = [*OFFLINE, TOKENMILL, "evaluate", model, "--tasks", questions, "--shots=0", "--no-chat"]
    command += ["--device=cpu", "--workers=1", "--run-dir", out, "--output-file", out / "headline.json"]
    harness: list[object] = [*OFFLINE, *KEEP_FREED_MEMORY, f"HF_DATASETS_CACHE={out}/cache", sys.executable]
    harness += ["-m", "lm_eval", "run", "--model=hf", f"--model_args=pretrained={model},dtype=float32"]
    harness += ["--tasks", write_yaml(setting.folder / "task.yaml", task), "--device=cpu", "--batch_size=16"]
    sizes = [6] if setting.is_tiny else [2, NUM_QUESTIONS]
    for size in sizes:
        questions.write_bytes(b"".join(lines[:size]))
        own = measure(command, out)
        [score] = json.loads((out / "headline.json").read_text())
        peer = measure([*harness, "--output_path", out], out)
    [path] = out.rglob("results_*.json")
    results = json.loads(path.read_text())
    checked = {
        "acc_norm": [score["value"], results["results"]["local_arc"]["acc_norm,none"]],
        "items": [score["num_items"], results["n-samples"]["local_arc"]["effective"]],
    }
    is_ok = all(math.isclose(*pair) for pair in checked.values())
    yield speed_row(
        f"evaluation, {sizes[-1]} questions", own.seconds, peer.seconds, checked=checked, ok=is_ok
    )


def measure_faults(setting: Setting) -> Iterator[Row]:
    """Yield the row of tools.faults.soak."""
    log = setting.folder / "soak.log"
    command = [sys.executable, "-m", "tools.faults.soak"]
    if setting.is_tiny:
        command.append("--kinds=killed_rank")
    with log.open("w") as file:
        subprocess.run(command, cwd=ROOT, stdout=file, check=False)
    yield summarize_soak(log.read_text())


def summarize_soak(output: str) -> Row:
    """Return one row for the soak's output. As in tools/test, a row that depends on the load may miss."""
    last = output.strip().rpartition("\n")[2]
    if not last.startswith('{"name": "soak"'):
        sys.exit(f"error: tools.faults.soak ended without a result:\n{output[-2000:]}")
    rows = json.loads(last)["rows"]
    values = {row["work"]: row["value"] for row in rows}
    missed = [row for row in rows if not row["ok"]]
    return new_row(
        "unattended training on simulated hosts",
        values["faults survived"],
        f"faults of {values['kinds survived']} kinds",
        verdict="an undisturbed run's exact weights",
        checked={"missed": missed},
        ok=all(row.get("depends_on_load") for row in missed),
    )
