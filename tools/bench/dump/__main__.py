"""The recipe fineweb at real size: the plan and simulation of a whole dump, and runs at two sizes on SLURM.

plan   90,000 archives of 1 GB (holes on disk): time and memory of the plan, and its simulation on 2,000 cores
packed the same dump for 20,000 workers on whole nodes of 128 cores, where a user may run 200 jobs
run    the archives in --crawl (ten or more, alike) from a mock of Common Crawl that refuses a fifth of all
       requests, on a local SLURM cluster: a tenth of them, a pilot of a twentieth, all; and all from disk
corpus 15 trillion tokens from ten dumps on 20,000 workers: web, dclm, takedown, verification and summary,
       planned after each workload was measured at two sizes on --crawl and --text

    python -m tools.bench.dump --crawl FOLDER --language-model lid.176.ftz
    python -m tools.bench.dump --only corpus --crawl FOLDER --text books.jsonl --language-model lid.176.ftz
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.bench.dump.corpus import corpus_rows
from tools.lib.cluster import running_cluster
from tools.lib.program import (
    TOKENMILL,
    Row,
    exit_on_sigterm,
    new_parser,
    new_row,
    report,
    timed_row,
    work_folder,
)
from tools.lib.runs import (
    PROCESSES,
    driver_environment,
    identical_row,
    manifest_checksums,
    print_versions,
    run_cli,
    slurm_options,
)
from tools.lib.web_mock import WebMock, write_dump

from tokenmill.run_folder.reading import folders_of

DUMP = "CC-MAIN-2024-10"


@dataclass(frozen=True, kw_only=True)
class Ended:
    """A command that has ended well."""

    value: dict[str, Any]
    """Its JSON."""
    seconds: float
    peak_rss_bytes: int
    peak_disk_bytes: int
    """Of its run folder."""


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("--language-model", type=Path, required=True, help="lid.176.ftz")
    parser.add_argument("--crawl", type=Path, help="folder of WARC files; without it nothing is run")
    parser.add_argument("--text", type=Path, help="file of documents with 30 MB of English prose, for corpus")
    parser.add_argument("--only", choices=["plan", "packed", "run", "corpus"])
    parser.add_argument(
        "--work", type=Path, help="folder for the runs, which is kept; the run from disk resumes"
    )
    options = parser.parse_args()
    if (options.text or options.only == "corpus") and not (options.text and options.crawl):
        parser.error("corpus needs both --crawl and --text")
    return options


def folder_bytes(folder: Path) -> int:
    """Bytes of the files below a folder that is being written."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                total += os.lstat(os.path.join(parent, name)).st_size
    return total


def fineweb(verb: str, run: Path, words: Sequence[str], env: Mapping[str, str]) -> Ended:
    """Run a command on the recipe, and watch the size of its folder."""
    command = [TOKENMILL, verb, "fineweb", "--run-dir", str(run), "--json", *words]
    began, peak, output = time.monotonic(), 0, run.with_suffix(f".{verb}.json")
    with output.open("w") as file:
        child = os.posix_spawn(
            TOKENMILL, command, env, file_actions=[(os.POSIX_SPAWN_DUP2, file.fileno(), 1)]
        )
    while not (ended := os.wait4(child, os.WNOHANG))[0]:
        peak = max(peak, folder_bytes(run))
        time.sleep(0.25)
    if ended[1]:
        sys.exit(f"failed: {subprocess.list2cmdline(command)}\n{output.read_text()[-2000:]}")
    seconds, rss_bytes = time.monotonic() - began, 1024 * ended[2].ru_maxrss
    print(f"{verb} {run.name}: {seconds:.0f} s", flush=True)
    return Ended(
        value=json.loads(output.read_text()), seconds=seconds, peak_rss_bytes=rss_bytes, peak_disk_bytes=peak
    )


def write_holes(holes: Path) -> list[Path]:
    """Write the archives of a whole dump, as files that take no space."""
    holes.mkdir(exist_ok=True)
    archives = [holes / f"{number:05d}.warc.gz" for number in range(90_000)]
    for path in archives:
        with path.open("wb") as file:
            file.truncate(10**9)
    return archives


def packed_rows(work: Path, model: Sequence[str]) -> list[Row]:
    """A whole dump on whole nodes under a limit on jobs, planned and simulated."""
    write_holes(work / "holes")
    words = [*model, "--set", f"inputs.crawl={work / 'holes'}"]
    node = {"cores_per_node": 128, "memory_bytes_per_node": 512 * 10**9}
    site = slurm_options(work / "packed.yaml", whole_nodes=True, max_jobs=200, max_array_size=1001, **node)
    env = driver_environment() | {"PATH": str(work)}  # a SLURM on this machine is not that site
    plan = fineweb("plan", work / "packed", [*words, *site], env).value
    summary = plan["summary"]
    stops = [text for text in summary["stops"] if "disk" not in text]  # that of this machine is too small
    words += ["--simulate", "whole_nodes"]
    outcome = fineweb("plan", work / "packed", words, env).value["variants"][0]["outcome"]
    billed = outcome["billed"]["billing_hours"]
    return [
        new_row("planned workers", max(job["tasks"] for job in plan["jobs"]), "", at_least=20_000),
        new_row(
            "in SLURM jobs", max(sum(job["arrays"]) for job in plan["jobs"]), "", at_least=1, at_most=200
        ),
        new_row("reasons why it would stop", len(stops), "; ".join(stops), at_most=0),
        new_row("planned time", summary["known_seconds"] / 3600, "h", 1),
        new_row("planned bill", sum(summary["billing_hours"].values()), "core-hours", 0),
        new_row(
            "simulated workers at a time",
            max(each["running"] for each in outcome["moments"]),
            "",
            at_least=20_000,
        ),
        new_row("simulated jobs at a time", outcome["peak_jobs"], "", at_most=200),
        new_row(
            "simulated time", outcome["makespan_seconds"] / 3600, "h", 1, ok=outcome["state"] == "complete"
        ),
        ratio_row(
            "simulated bill, beside the workers' time",
            billed,
            sum(outcome["core_hours"].values()),
            "core-hours",
        ),
    ]


def plan_rows(work: Path, model: Sequence[str]) -> list[Row]:
    """A whole dump, planned from disk and by name, and simulated."""
    holes = work / "holes"
    write_dump(work / "whole", DUMP, write_holes(holes))
    rows = []
    with WebMock(work / "whole") as mock:
        env = driver_environment() | {"FSSPEC_COMMONCRAWL_MIRROR": mock.url}
        for name, crawl in (("from disk", str(holes)), ("by name", f"commoncrawl://{DUMP}")):
            words = [*model, "--set", f"inputs.crawl={crawl}"]
            plan = fineweb(
                "plan",
                work / "dump",
                [*words, *slurm_options(work / "large.yaml", max_tasks=2000, max_array_size=1001)],
                env,
            )
            rows.append(timed_row(f"plan of 90,000 archives {name}", plan.seconds, "s", 1, at_most=60))
            rows.append(timed_row("its memory", plan.peak_rss_bytes / 1e6, "MB", 0, at_most=1000))
        rows.append(new_row("its requests", len(mock.requests), "", at_most=100))
        outcome = fineweb("plan", work / "dump", [*words, "--simulate", "dump"], env).value["variants"][0][
            "outcome"
        ]
    makespan = outcome["makespan_seconds"]
    rows.append(
        new_row("simulated on 2,000 cores", makespan / 3600, "h", 1, ok=outcome["state"] == "complete")
    )
    alone = {job["name"]: job["seconds"] / makespan for job in outcome["jobs"] if job["tasks"] == 1}
    return rows + [
        new_row(f"{name}, in one task", share, "of it", 4, at_most=0.05) for name, share in alone.items()
    ]


def ratio_row(work: str, value: float, peer: float, unit: str, **limits: float) -> Row:
    """Row of a figure beside another."""
    return new_row(work, value, unit, 3, peer=round(peer, 3), ratio=round(value / peer, 3), **limits)


def growth_rows(small: Ended, large: Ended) -> list[Row]:
    """Time and memory at ten times the input."""
    rows = [
        ratio_row("ten times the input", large.seconds, small.seconds, "s", at_most=11, depends_on_load=True)
    ]
    for few, many in zip(small.value["jobs"], large.value["jobs"], strict=True):
        sizes = [job["usage"]["max_rss_bytes"] / 1e6 for job in (many, few)]
        rows.append(
            ratio_row(
                f"memory of {many['name']}", sizes[0], sizes[1], "MB", at_most=1.999, depends_on_load=True
            )
        )
    return rows


def pilot_rows(pilot: Ended, large: Ended, manifests: Mapping[str, Any]) -> list[Row]:
    """Predictions beside the run's own figures."""
    tokens = next(job["tokens"] for job in pilot.value["jobs"] if job["name"] == "tokens")
    counters = manifests["tokens"]["counters"]
    outputs = [output for manifest in manifests.values() for output in manifest["outputs"]]
    hours = sum(job["usage"]["core_hours"] for job in large.value["jobs"])
    stored = sum(output["bytes"] for output in outputs if output["path"].startswith("data/"))
    figures = [
        ("core-minutes", 60 * pilot.value["core_hours"]["expected"], 60 * hours),
        ("MB", pilot.value["bytes"]["expected"] / 1e6, stored / 1e6),
        (
            "million tokens",
            tokens["expected"] / 1e6,
            (counters["train_tokens"] + counters["heldout_tokens"]) / 1e6,
        ),
    ]
    return [ratio_row("pilot", value, real, unit, at_least=0.8, at_most=1.2) for unit, value, real in figures]


def quota_rows(run: Path, large: Ended, manifests: Mapping[str, Any]) -> list[Row]:
    """Peak disk with release, and files, of a run after gc."""
    text = sum(
        output["bytes"]
        for output in manifests["extract"]["outputs"]
        if output["name"].startswith("documents/")
    )
    num_shards = sum(manifest["num_shards"] for manifest in manifests.values())
    num_files = sum(len(names) for _, _, names in os.walk(run / "jobs"))
    return [
        ratio_row(
            "peak disk, beside the extracted text", large.peak_disk_bytes / 1e6, text / 1e6, "MB", at_most=2.2
        ),
        new_row(
            f"after gc, of {num_shards} shards in {len(manifests)} jobs",
            num_files / num_shards,
            "files a shard",
            2,
        ),
    ]


def run_rows(work: Path, crawl: Path, model: Sequence[str]) -> list[Row]:
    """The recipe from a mock on SLURM, at two sizes, after a pilot, and from disk."""
    archives = sorted(crawl.resolve().glob("*.warc.gz"))
    write_dump(work / "mirror", DUMP, archives)
    print(
        f"{len(archives)} archives, {sum(path.stat().st_size for path in archives) / 1e6:.0f} MB", flush=True
    )
    # first, since it compiles what kernels are missing
    fineweb(
        "run",
        work / "disk",
        [*model, "--set", f"inputs.crawl={crawl.resolve()}", *PROCESSES],
        driver_environment(),
    )
    with WebMock(work / "mirror", refused_share=0.2, seed=1) as mock, running_cluster() as cluster:
        env = driver_environment(cluster) | {"FSSPEC_COMMONCRAWL_MIRROR": mock.url}
        site = slurm_options(work / "site.yaml", max_tasks=len(os.sched_getaffinity(0)))
        words = [*model, *site, "--set", f"inputs.crawl=commoncrawl://{DUMP}"]
        small = fineweb(
            "run", work / "small", [*words[:-1], f"{words[-1]}#first={len(archives) // 10}", "--release"], env
        )
        pilot = fineweb("plan", work / "large", [*words, "--pilot-share", "0.05"], env)
        large = fineweb("run", work / "large", [*words, "--release"], env)
        cluster.wait_until_idle()
        run_cli("gc", work / "large", env=env)
        refused = sum(request[1] >= 500 for request in mock.requests)
        rows = [new_row(f"of {len(mock.requests)} requests", refused, "refused", at_least=1)]
    manifests = {name: folder.manifest() for name, folder in folders_of(str(work / "large")).items()}
    rows.append(
        identical_row(
            "beside the run from disk", manifest_checksums(work / "large"), manifest_checksums(work / "disk")
        )
    )
    return (
        rows
        + growth_rows(small, large)
        + pilot_rows(pilot, large, manifests)
        + quota_rows(work / "large", large, manifests)
    )


def main() -> int:
    """Measure; returns the exit code."""
    options = parse()
    exit_on_sigterm()
    print_versions()
    model = ["--set", f"inputs.language_model={options.language_model.resolve()}"]
    with work_folder(options.work) as work:
        rows = plan_rows(work, model) if options.only in (None, "plan") else []
        if options.only in (None, "packed"):
            rows += packed_rows(work, model)
        if options.crawl and options.only in (None, "run"):
            rows += run_rows(work, options.crawl, model)
    if options.text and options.only in (None, "corpus"):
        with work_folder() as work:  # never a kept one, whose jobs would not run again
            rows += corpus_rows(work, options.crawl, options.text, options.language_model.resolve())
    return report("bench_dump", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
