"""Check that data preparation survives kill -9 and full disks at any block, with identical outputs.

A recipe from pages to tokens (extract, filters, MinHash, tokenizer, tokens) runs on two processes, once
without faults. Then, for each fault: inject it, run `tokenmill resume`, and compare the checksum of every
output, and every counter, with the undisturbed run.

    python -m tools.faults.data          # some faults
    python -m tools.faults.data --all    # at every job and every block
"""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import yaml
from tools.faults.data.input import pages
from tools.lib import injection
from tools.lib.program import Row, new_row, report, work_folder
from tools.lib.runs import IMPORTS, PROCESSES, disk_checksums, job_spec, print_versions, small_disk, try_cli

from tokenmill import recipes
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.reading import folders_of

HOOK = Path(__file__).resolve().parent / "hook"
MAX_SECONDS = 1200.0
"""Timeout of a command; generous, for a busy machine."""
FILTERS = ("gopher_repetition", "gopher_quality", "fineweb_quality")
JOBS = (
    *("extract", "filter", "signatures", "buckets", "clusters"),
    *("dedup_ngrams", "dedup_matches", "dedup", "tokenizer", "tokens"),
)
WRITE_ONCE = ("tokenizer",)
"""Jobs whose files are one write each."""
MINHASH = "tokenmill.data.dedup.minhash"
Results = dict[tuple[str, str], object]
"""Job and name of an output or a count -> checksum or number."""


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A fault and its injection point."""

    fault: str
    """kill (a worker), kill_all (worker and driver), full (a disk, by the hook), disk (a small tmpfs)."""
    job: str
    point: str = "write"
    """At which moment: block, write, close, before_commit, after_commit."""
    name: str = ""
    """Name of the block."""
    count: int = 1
    """The fault is injected when a process reaches the point this many times."""

    def __str__(self) -> str:
        place = f"{self.point} {self.name}".strip()
        return f"{self.fault} at {self.job}" + ("" if self.fault == "disk" else f", {place} {self.count}")


@dataclass(kw_only=True)
class Case:
    """One run."""

    folder: Path
    recipe: Path
    problems: list[str] = field(default_factory=list)
    began: float = field(default_factory=time.monotonic)

    @property
    def run_dir(self) -> str:
        """The run's folder."""
        return str(self.folder / "run")

    def tokenmill(self, *args: str, **variables: str) -> tuple[int, str]:
        """Exit code and output of a command."""
        env = {**os.environ, "PYTHONPATH": f"{HOOK}:{IMPORTS}", **variables}
        return try_cli(*args, env=env, timeout=MAX_SECONDS)

    def start(self, fault: Fault | None = None) -> tuple[int, str]:
        """Run the recipe."""
        variables = {}
        if fault and fault.fault != "disk":
            spec = {**vars(fault), "flag": str(self.flag)}
            self.flag.touch()
            variables["DATA_FAULTS"] = json.dumps(spec)
        return self.tokenmill("run", str(self.recipe), "--run-dir", self.run_dir, *PROCESSES, **variables)

    @property
    def flag(self) -> Path:
        """Exists while the fault is to happen."""
        return self.folder / "flag"

    def results(self) -> Results:
        """Checksum of every output on disk, and every counter except times."""
        result: Results = {**disk_checksums(self.run_dir)}
        for name, folder in folders_of(self.run_dir).items():
            for key, value in (folder.manifest() or {}).get("counters", {}).items():
                if not key.endswith("seconds"):
                    result[name, f"count of {key}"] = value
        return result

    def expect(self, is_met: bool, problem: str) -> None:
        """Record a problem unless a condition holds."""
        if not is_met:
            self.problems.append(" ".join(problem.split())[-400:])


def recipe_of(source: Path, path: Path) -> None:
    """Write the recipe: from pages to tokens, in several shards wherever a job can have them."""
    pipeline, tokenize = "tokenmill.data.pipeline.run", "tokenmill.data.tokenize"
    extract = {"blocks": [{"kind": "extract", "extractor": "resiliparse"}]}
    filters = {"blocks": [{"kind": kind} for kind in FILTERS]}
    filtered, unique = {"documents": "filter.documents"}, {"documents": "dedup.documents"}
    signatures, quarter = {"signatures": "signatures.signatures"}, -(-source.stat().st_size // 4)
    split = {"over": "documents", "target_bytes": 25_000}
    jobs = {
        "extract": job_spec(pipeline, {"source": "pages"}, extract, target_bytes=quarter),
        "filter": job_spec(pipeline, {"source": "extract.documents"}, filters, target_bytes=25_000),
        "signatures": job_spec(f"{MINHASH}.run_signatures", filtered, target_bytes=25_000),
        "buckets": job_spec(f"{MINHASH}.run_buckets", signatures, mode="count", count=2),
        "clusters": job_spec(f"{MINHASH}.run_clusters", signatures | {"pairs": "buckets.pairs"}),
        "dedup": job_spec(f"{MINHASH}.run_filter", filtered | {"clusters": "clusters.clusters"}, **split),
        "tokenizer": job_spec(f"{tokenize}.run_train", unique, {"vocab_size": 1000}),
        "tokens": job_spec(f"{tokenize}.run", unique | {"tokenizer": "tokenizer.tokenizer"}, **split),
    }
    path.write_text(yaml.safe_dump({"name": "data-faults", "inputs": {"pages": str(source)}, "jobs": jobs}))


def faults(everything: bool) -> list[Fault]:
    """Faults to inject."""
    if not everything:
        return [
            Fault(fault="kill", job="extract", point="block", name="extract", count=4),
            Fault(fault="kill_all", job="dedup", point="before_commit"),
            Fault(fault="full", job="clusters"),
            Fault(fault="disk", job="tokens"),
        ]
    result = []
    blocks = [("extract", "extract"), *(("filter", kind) for kind in FILTERS), ("dedup", "dedup")]
    for kind in ("kill", "kill_all"):
        for job, name in blocks:
            result += [Fault(fault=kind, job=job, point="block", name=name, count=n) for n in (1, 6)]
        for point in ("write", "close", "before_commit", "after_commit"):
            result += [Fault(fault=kind, job=job, point=point) for job in JOBS]
    result += [Fault(fault="full", job=job) for job in JOBS]
    result += [Fault(fault="full", job=job, count=2) for job in JOBS if job not in WRITE_ONCE]
    return [*result, *(Fault(fault="disk", job=job) for job in JOBS)]


def inject(fault: Fault, case: Case, expected: Results) -> None:
    """Run with a fault, resume without it, and compare."""
    if fault.fault == "disk":
        folder = lay_out(recipes.load_recipe(str(case.recipe)), case.run_dir)[fault.job].folder
        data = Path(folder.at("data"))
        with small_disk(data, "4k"):
            code, output = case.start()
            case.expect(code == 1 and "No space left" in output, f"with a full disk {code}: {output}")
            subprocess.run(["mount", "-o", "remount,size=64m", str(data)], check=True)
            finish(case, expected)
        return
    code, output = case.start(fault)
    if fault.fault == "full":
        case.expect(code == 1 and "No space left" in output, f"with a full disk {code}: {output}")
        case.flag.unlink()
    else:
        is_killed = not case.flag.exists() and not case.flag.with_name("survived").exists()
        case.expect(is_killed, f"no process was killed: {code}: {output}")
        survives = fault.fault == "kill"
        case.expect((code == 0) == survives, f"after the kill {code}: {output}")
    finish(case, expected)


def finish(case: Case, expected: Results) -> None:
    """Resume as a user would, and compare all results."""
    code, output = case.tokenmill("resume", case.run_dir)
    case.expect(code == 0, f"resume ended with {code}: {output}")
    actual = case.results()
    names = {key for key in set(expected) | set(actual) if expected.get(key) != actual.get(key)}
    case.expect(not names, f"{len(names)} results differ: {sorted(names)[:4]}")
    code, output = case.tokenmill("verify", case.run_dir)
    case.expect(code == 0, f"verify ended with {code}: {output}")


def main() -> int:
    """Inject, print the table and the JSON document; returns the exit code."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--all", action="store_true", help="every job, every block, both kinds of death")
    parser.add_argument(
        "--only", nargs="+", default=[""], help="faults with one of these texts in their line"
    )
    parser.add_argument("--work", type=Path, help="folder of the runs; kept if it is given")
    options = parser.parse_args()
    print_versions()
    chosen = [fault for fault in faults(options.all) if any(text in str(fault) for text in options.only)]
    with work_folder(options.work) as work:
        rows = run_all(chosen, work)
    return report("data_faults", rows)


def run_all(chosen: Sequence[Fault], work: Path) -> list[Row]:
    """The run without faults, then each fault."""
    source, recipe = work / "pages.warc.gz", work / "recipe.yaml"
    print(f"input: {pages(source)}", flush=True)
    recipe_of(source, recipe)
    reference = Case(folder=work / "quiet", recipe=recipe)
    code, output = reference.start()
    if code:
        sys.exit(f"error: the run without faults ended with {code}: {output}")
    expected = reference.results()
    kept = {job: expected.get((job, "count of read/documents")) for job in ("filter", "dedup")}
    outputs = sum(not name.startswith("count of ") for _, name in expected)
    seconds = time.monotonic() - reference.began
    print(f"without faults: {outputs} outputs in {seconds:.0f} s; documents into filter and dedup: {kept}")
    rows = []
    for number, fault in enumerate(chosen):
        if fault.fault == "disk" and os.geteuid() != 0:
            print(f"skipped: only root may mount a small disk ({fault})")
            continue
        case = Case(folder=work / f"case-{number:03d}", recipe=recipe)
        case.folder.mkdir()
        inject(fault, case, expected)
        seconds = time.monotonic() - case.began
        print(f"{'ok    ' if not case.problems else 'FAILED'} {seconds:6.1f} s  {fault}", flush=True)
        for problem in case.problems:
            print(f"        {problem}", flush=True)
        rows.append(new_row(str(fault), len(case.problems), "problems", at_most=0))
        if not case.problems:
            shutil.rmtree(case.folder)
    return rows


if __name__ == "__main__":
    sys.exit(main())
