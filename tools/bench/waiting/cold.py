"""First runs on a machine that has no compiled kernel: the quickstart and ``web``."""

import json
import math
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

from tools.lib.program import ROOT, Row, new_row, timed_row
from tools.lib.quickstart_input import obtain
from tools.lib.quickstart_run import SOURCES
from tools.lib.runs import PROCESSES, identical_row, manifest_checksums

import tokenmill
from tokenmill.data.classifiers import language_id
from tokenmill.data.heldout import is_heldout
from tokenmill.evaluation.scoring import HeldoutText, score_texts
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.loading import load_model
from tokenmill.recipes.sample_data.archives import load_sources, small

HELDOUT_SHARE = 0.05
"""As in the recipe ``quickstart``. The pages are chosen by their ids, so both sides hold out the same."""


@dataclass(frozen=True, kw_only=True)
class Timing:
    """The duration of a command, and the CPU time of all its processes."""

    wall_seconds: float
    cpu_seconds: float


def quickstart_rows(checkouts: Mapping[str, Path], work: Path) -> list[Row]:
    """Time tools/quickstart in new environments. Installation and downloads come before, and do not count."""
    sources = small(load_sources(ROOT / SOURCES))
    downloads = ROOT / ".cache/downloads"
    obtain([*sources.pages, sources.items, sources.language_model], downloads)
    timings = {}
    for name, checkout in checkouts.items():
        subprocess.run(["sh", "tools/environment.sh"], cwd=checkout, check=True)
        folder = work / f"quickstart-{name}"
        shutil.copytree(downloads, folder / "input/downloads")
        command = [".venv/bin/python", "tools/quickstart", f"--cache={folder}/input"]
        timings[name] = _run_cold(command, checkout, folder, {})
    now = work / "quickstart-now/run"
    before = work / "quickstart-before/run"
    return [_time_row("cold quickstart", timings, at_most=0.6, aim=0.4), *loss_rows(now, before)]


def loss_rows(now: Path, before: Path) -> list[Row]:
    """Compare the models of two quickstarts.

    Each has its own extractor and tokenizer, so the losses that they print are of different texts and tokens.
    Therefore both are also judged on documentation that neither has read. Each side's held-out pages favour
    its own model, which has learned that extractor's format; those rows have no limit.
    """
    printed = [read_printed_loss(run) for run in (now, before)]
    rows = [_loss_row("held-out loss as printed", "nats per token", printed, at_most=1.0)]
    reference = [re.sub(r"(?<=\S)\n *(?=\S)", " ", topics[name]) for name in sorted(topics)[::4]]
    for name, texts, limits in (
        ("Python's language reference", reference, {"at_most": 1.0}),
        ("the held-out pages of this checkout", read_heldout(now), {}),
        ("the held-out pages of the release", read_heldout(before), {}),
    ):
        losses = [measure_bits_per_byte(run, texts) for run in (now, before)]
        rows.append(_loss_row(f"loss on {name}", "bits per byte", losses, **limits))
    return rows


def _loss_row(work: str, unit: str, losses: Sequence[float], **limits: Any) -> Row:
    now, before = losses
    return new_row(work, now, unit, 3, peer=round(before, 3), ratio=round(now / before, 3), **limits)


def read_printed_loss(run: Path) -> float:
    """Return the final held-out loss, which the quickstart prints beside those of n-gram models."""
    [path] = run.glob("latest/baseline/baseline/*.json")
    return float(json.loads(path.read_text())["nats_per_token"]["the trained model"])


def read_heldout(run: Path) -> list[str]:
    """Return the texts that a quickstart has not trained its model on."""
    documents = tokenmill.read_documents(f"{run}:dedup.documents")
    return [document.text for document in documents if is_heldout(document.id, HELDOUT_SHARE)]


def measure_bits_per_byte(run: Path, texts: Sequence[str]) -> float:
    """Return the loss of a run's model on some texts."""
    loaded = load_model(str(run), EngineConfig())
    encoded = [
        HeldoutText(id=str(number), task="heldout", ids=tuple(map(int, loaded.tokenizer.encode(text))))
        for number, text in enumerate(texts)
    ]
    nats = -sum(record["logprob"] for record in score_texts(loaded.engine, loaded.tokenizer, encoded))
    return float(nats / math.log(2) / sum(len(text.encode()) for text in texts))


def web_rows(checkouts: Mapping[str, Path], work: Path, archive: Path) -> list[Row]:
    """Time ``web`` on one archive, and compare the files."""
    language_id.obtain(is_needed=True, setting="language_model")
    command = [sys.executable, "-m", "tokenmill.cli", "run", "web", *PROCESSES]
    command += [f"--set=inputs.crawl={archive}", f"--set=inputs.language_model={language_id.cache_path()}"]
    timings = {
        name: _run_cold(command, checkout, work / f"web-{name}", {"PYTHONPATH": str(checkout / "src")})
        for name, checkout in checkouts.items()
    }
    checksums = {name: manifest_checksums(work / f"web-{name}/run") for name in checkouts}
    return [
        _time_row(f"cold web on {archive.stat().st_size / 1e6:.1f} MB", timings, at_most=0.5, aim=0.25),
        identical_row("the same files of web", checksums["now"], checksums["before"]),
    ]


def _run_cold(command: Sequence[str], checkout: Path, folder: Path, variables: Mapping[str, str]) -> Timing:
    """Run a command with empty caches; the folder gets the run and the log."""
    empty = {name: str(folder / name.lower()) for name in ("NUMBA_CACHE_DIR", "XDG_CACHE_HOME", "TMPDIR")}
    for path in empty.values():
        os.makedirs(path)
    environment = {**os.environ, **empty, **variables, "PYTHONDONTWRITEBYTECODE": ""}
    command = [*command, f"--run-dir={folder}/run"]
    used = os.times()
    began = time.perf_counter()
    with (folder / "log").open("w") as log:
        code = subprocess.call(command, cwd=checkout, env=environment, stdout=log, stderr=log)
    wall_seconds = time.perf_counter() - began
    if code:
        sys.exit(f"{(folder / 'log').read_text()[-3000:]}\nerror: {folder.name} ended with exit code {code}")
    after = os.times()
    cpu_seconds = after.children_user + after.children_system - used.children_user - used.children_system
    return Timing(wall_seconds=wall_seconds, cpu_seconds=cpu_seconds)


def _time_row(work: str, timings: Mapping[str, Timing], *, at_most: float, aim: float) -> Row:
    now = timings["now"]
    before = timings["before"]
    return timed_row(
        work,
        now.wall_seconds,
        "s",
        1,
        peer=round(before.wall_seconds, 1),
        ratio=round(now.wall_seconds / before.wall_seconds, 3),
        at_most=at_most,
        aim=aim,
        cpu_seconds=round(now.cpu_seconds, 1),
        peer_cpu_seconds=round(before.cpu_seconds, 1),
    )
