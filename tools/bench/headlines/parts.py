"""The headlines of extraction, evaluation and faults, and the inputs that all parts share.

docs/reference/performance.md says how the two sides differ. A row's field ``checked`` has the values by which
it is ok.
"""

import gzip
import json
import math
import statistics
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

from tools.bench.headlines.timing import Setting, Sizes, speed_row, time_sides
from tools.compare.harness import model_folder
from tools.lib.meter import KEEP_FREED_MEMORY, ONE_THREAD, Usage, measure
from tools.lib.program import ROOT, TOKENMILL, Row, new_row, shared_data
from tools.lib.runs import write_yaml

from tokenmill.evaluation.harness.catalog import package_folder

HERE = Path(__file__).resolve().parent
DATA = shared_data().resolve()
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OFFLINE = ("env", *ONE_THREAD, "HF_HUB_OFFLINE=1")
BEST_MODES = {"2.3.1": ("precision", "precision", "defaults")}
"""Release of trafilatura -> its best mode on each set of pages, as tools.compare.extraction finds it.
Any other release runs in all modes, which takes four times as long."""
QUESTIONS = Sizes(4, 400, "questions")
TINY_QUESTIONS = Sizes(2, 6, "questions")


def compile_kernels(*recipes: str) -> None:
    """Compile now, since a warm-up ends its background compiler, and the timed run would pay for the rest."""
    subprocess.run([TOKENMILL, "compile", *recipes], check=True)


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

    def run_own(num_questions: int) -> tuple[Usage, tuple[float, int]]:
        questions.write_bytes(b"".join(lines[:num_questions]))
        usage = measure(command, out)
        [score] = json.loads((out / "headline.json").read_text())
        return usage, (score["value"], score["num_items"])

    def run_peer(num_questions: int) -> tuple[Usage, tuple[float, int]]:
        questions.write_bytes(b"".join(lines[:num_questions]))
        usage = measure([*harness, "--output_path", out], out)
        [path] = out.rglob("results_*.json")
        results = json.loads(path.read_text())
        accuracy = results["results"]["local_arc"]["acc_norm,none"]
        return usage, (accuracy, results["n-samples"]["local_arc"]["effective"])

    sizes = TINY_QUESTIONS if setting.is_tiny else QUESTIONS
    own, peer = time_sides([run_own, run_peer], sizes)
    is_same_work = all(map(math.isclose, own.result, peer.result))
    yield speed_row(f"evaluation, {sizes.large} questions", own, peer, setting, is_same_work=is_same_work)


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
