"""Measure the CPU time of every step of the passes at two sizes, against the workloads that they declare.

The runs hold copies of real pages. The summary counts as if the training had read one and a half epochs.

    python -m tools.bench.passes                # 2 and 20 copies

Results:

The program measures all 21 steps on 3 MB and on 31 MB of compressed pages, on one core of a busy EPYC. No
step takes more than 1.6 times its declared workload, which `plan` uses.
"""

import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from tools.lib.pass_runs import make_run, read_pages
from tools.lib.program import Row, new_parser, report, timed_row, work_folder
from tools.lib.runs import job_spec, print_versions

from tokenmill.api.removal import decoding
from tokenmill.api.training_summary.facts import SummaryRequest, collect_facts
from tokenmill.api.training_summary.samples import SourceReading
from tokenmill.data.inspect.run_search import RunSearch
from tokenmill.data.removal import earlier, scan, staging
from tokenmill.data.removal.excerpts import describe_traces
from tokenmill.data.removal.request import Request
from tokenmill.operations.passes.steps import Step, StepItem, StepLoad, StepRunner
from tokenmill.operations.verify import verify

MAX_RATIO = 3.0
"""The margin of the time limits that follow from a workload."""
JOBS = {
    "signatures": job_spec("tokenmill.data.dedup.minhash.run_signatures", {"documents": "clean.documents"}),
    "examples": job_spec(
        "tokenmill.alignment.prepare.run",
        {"rows": "clean.documents", "tokenizer": "tokenizer.tokenizer"},
        {"kind": "prompts", "as_chat": False, "columns": {"prompt": "text"}, "max_tokens": 10**5},
        over="rows",
        sample={"rows": 0.2},
    ),
}


class TimedRunner(StepRunner):
    """Runs steps in this process, and keeps the load and the CPU seconds of the first run of each."""

    def __init__(self) -> None:
        self.times: dict[str, tuple[StepLoad, float]] = {}

    def is_job(self, load: StepLoad) -> bool:
        """Return True, so that no pass takes a shortcut."""
        return True

    def run(self, step: Step, shared: Any, items: Sequence[StepItem]) -> Iterator[Any]:
        """As ``StepRunner.run``."""
        load = StepLoad.of(step, (item.num_bytes for item in items))
        began = time.process_time()
        results = list(super().run(step, shared, items))
        if items:
            self.times.setdefault(load.name, (load, time.process_time() - began))
        return iter(results)


def time_removal(run: Path, runner: TimedRunner) -> None:
    """Scan and stage a removal by a text, and run the steps that only other kinds of runs need."""
    request = Request()
    request.add_texts([read_pages()[0]["text"][100:160]], ())
    findings = scan.scan_run(str(run), request, decoding.list_decoders(""), runner)
    files = findings.files
    findings.check_intact(runner)
    with work_folder() as folder:
        traces = describe_traces(findings.matcher.entries, findings.list_hits())
        staging.stage_changes(findings, str(folder), "", runner)
        # Only the records and logs of the first job grow with the copies.
        own = [file for file in files.list_files("ledger", "log") if file.job == files.current[0]]
        ledgers = [file for file in own if file.kind == "ledger"]
        item = StepItem([own[0].job, list(map(vars, ledgers))], sum(file.num_bytes for file in ledgers))
        runner.times = {key: each for key, each in runner.times.items() if key not in ("excerpts", "records")}
        staged = {"folder": str(folder), "traces": traces, "changes": {}, "run_url": str(run)}
        runner.run(scan.run_excerpts, traces, [file.to_item() for file in own])
        runner.run(staging.run_logs, staged, [file.to_item() for file in own if file.kind == "log"])
        runner.run(staging.run_records, staged, [item])
    merged = [file for file in files.list_files("tokens") if file.port == "tokens"]
    jobs = {merged[0].job: scan.describe_job(files, merged[0].job).to_plain()}
    shared = findings.matcher.to_plain() | {"jobs": jobs, "counted": [], "tokenizer": ""}
    runner.run(decoding.run_decode, shared, [file.to_item() for file in merged])
    signatures = [
        StepItem(each.url, each.num_bytes) for each in files.files.values() if each.port == "signatures"
    ]
    removed = {str(run): [hit.signed for hit in findings.list_hits()]}
    [(_, bands)] = runner.run(earlier.run_bands, removed, signatures)
    runner.run(earlier.run_duplicates, bands, signatures)


def time_passes(run: Path) -> list[Row]:
    """Return a row for each step."""
    runner = TimedRunner()
    verify(str(run), runner=runner)
    time_removal(run, runner)
    read = SourceReading.of
    with mock.patch.object(
        SourceReading, "of", lambda size, name, seed, *_: read(size, name, seed, [range(size * 3 // 2)])
    ):
        collect_facts(SummaryRequest(run_url=str(run)), runner)
    RunSearch(str(run), "clean").find("health", 10, runner)
    shutil.rmtree(run / "inspect")
    return [
        timed_row(
            f"{name}, {load.num_bytes / 1e6:.3g} MB in {load.num_items} items",
            seconds / load.num_bytes * 1e9,
            "CPU s/GB",
            1,
            peer=load.workload.seconds_per_gb,
            ratio=round(seconds / load.seconds, 2),
            at_most=MAX_RATIO,
        )
        for name, (load, seconds) in runner.times.items()
    ]


def main() -> int:
    """Print a table, in which the peer is the declared workload, and one JSON object."""
    parser = new_parser(__doc__)
    parser.add_argument("--copies", type=int, nargs="+", default=[2, 20], help="of the pages, for each run")
    parser.add_argument("--work", type=Path, help="keep the runs in this folder, and use them again")
    options = parser.parse_args()
    print_versions()
    with work_folder(options.work) as folder:
        runs = {copies: folder / str(copies) / "run" for copies in options.copies}
        for copies, run in runs.items():
            make_run(run, copies, copies, JOBS)
        time_passes(runs[min(runs)])  # for the imports
        tables = list(map(time_passes, runs.values()))
    return report("passes", [row for rows in zip(*tables, strict=True) for row in rows], table=True)


if __name__ == "__main__":
    sys.exit(main())
