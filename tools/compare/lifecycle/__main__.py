"""Take a small model of every family from its import to every export; outside programs judge each result.

    python -m tools.compare.lifecycle --peers VENV --llama-cpp FOLDER  # everything
    python -m tools.compare.lifecycle --families qwen3_moe gemma4 --write-docs  # the manual's rows
    python -m tools.compare.lifecycle --families llama --dtype float32 --allow-missing llama.cpp

VENV has torch, transformers, peft, accelerate, bitsandbytes, optimum and gptqmodel. A cell of the table is

    ok               the judge computes what tokenmill computes
    refused-by-plan  `tokenmill plan` refuses it, with a fix, before any training
    wrong            the judge computes something else, or cannot read the result
    traceback        a command ends without a clear message
    late refusal     the plan allows what a job or a command then refuses
    not reached      an earlier step has left no model
    not judged       the step ran, but its judge is missing

Only the first two pass, and only where the manual's table says the same. With the family llama, the judges
also get results that lack their training, and must find each of them wrong.
"""

import argparse
import contextlib
import os
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

# Forks follow, which a pool of threads would not survive.
os.environ.update(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false", HF_HUB_OFFLINE="1")

from tools.compare.lifecycle.cases import DTYPES, Case, list_cases, write_material
from tools.compare.lifecycle.commands import import_shared_modules
from tools.compare.lifecycle.judges import (
    JUDGES,
    NOT_JUDGED,
    OK,
    REFUSED,
    TRACEBACK,
    WRONG,
    Judges,
    MismatchError,
    VerdictError,
)
from tools.compare.lifecycle.steps import STEPS, Lifecycle
from tools.compare.lifecycle.table import PAGE, read_table, replace_table
from tools.lib.program import Row, new_parser, new_row, report, work_folder
from tools.lib.runs import print_versions

from tokenmill.errors import TokenmillError

CONTROLLED = "llama"
"""The case whose results the negative controls use; it allows every step."""
SUPPORT = {OK: "yes", REFUSED: "no"}
"""Verdicts that pass -> their word in the manual."""


@dataclass(frozen=True)
class Cell:
    """The result of a step or of a negative control."""

    case: str
    dtype: str
    step: str
    verdict: str
    detail: str

    @property
    def name(self) -> str:
        """Its place in the table."""
        return f"{self.case}, {self.dtype}, {self.step}"


def judge(step: Callable[[], str]) -> tuple[str, str]:
    """Return the verdict of a step, and its measurements or its reason."""
    try:
        return OK, step()
    except VerdictError as error:
        return error.verdict, error.detail
    except TokenmillError as error:
        return TRACEBACK, f"tokenmill cannot read its own result: {error}"


def walk(case: Case, dtype: str, lifecycle: Lifecycle) -> Iterator[Cell]:
    """Run the steps of a case, and the negative controls if it has them."""
    for name, step in STEPS.items():
        yield Cell(case.name, dtype, name, *judge(partial(step, lifecycle)))
    if case.name != CONTROLLED:
        return
    for name, control in lifecycle.list_controls().items():
        yield Cell(case.name, dtype, f"control: {name}", *judge(partial(expect_mismatch, control)))


def expect_mismatch(control: Callable[[], str]) -> str:
    """Pass only if a judge finds other numbers; one that fails to run has proved nothing."""
    try:
        detail = control()
    except MismatchError as error:
        return error.detail
    raise VerdictError(WRONG, f"the judge finds no difference: {detail}")


def compare(chosen: Sequence[tuple[Case, str]], judges: Judges, folder: Path) -> list[Cell]:
    """Return the cells of cases and dtypes, and print each."""
    material, cells = write_material(folder / "material"), []
    import_shared_modules()
    for case, dtype in chosen:
        own = folder / f"{case.name}-{dtype}"
        own.mkdir()
        for cell in walk(case, dtype, Lifecycle(case, dtype, material, judges, own)):
            verdict = cell.verdict if cell.verdict in SUPPORT else cell.verdict.upper()
            print(
                f"{verdict:<16}{cell.name}: {cell.detail[: 120 if verdict == REFUSED else None]}", flush=True
            )
            cells.append(cell)
    return cells


def write_docs(cells: Sequence[Cell], cases: Mapping[str, Case]) -> None:
    """Replace the manual's row of each case that ran, unless a step fails or depends on the dtype."""
    found: dict[str, dict[str, str]] = {}
    failed = set()
    for cell in cells:
        word = SUPPORT.get(cell.verdict, "")
        if not word or found.setdefault(cell.case, {}).setdefault(cell.step, word) != word:
            reason = "differs between the dtypes" if word else f"is {cell.verdict}"
            print(f"NOT WRITTEN: the row {cell.case}, since {cell.name} {reason}")
            failed.add(cell.case)
    found = {name: row for name, row in found.items() if name not in failed}
    page = PAGE.read_text()
    kept = {
        name: row for name, row in read_table(page).items() if name in cases and row.keys() == STEPS.keys()
    }
    PAGE.write_text(replace_table(page, kept | found, list(STEPS)))


def build_rows(cells: Sequence[Cell], excused: Sequence[str]) -> list[Row]:
    """Return a row for each cell but those of excused judges, and one for the agreement with the manual."""
    manual = read_table(PAGE.read_text())
    differing = [
        cell
        for cell in cells
        if cell.step in STEPS
        and cell.verdict in SUPPORT
        and manual.get(cell.case, {}).get(cell.step) != SUPPORT[cell.verdict]
    ]
    for cell in differing:
        print(f"NOT AS IN THE MANUAL: {cell.name} is {cell.verdict}; if that is meant, add --write-docs")
    rows = [
        new_row(cell.name, int(ok), "", ok=ok, verdict=cell.verdict, detail=cell.detail)
        for cell in cells
        for ok in [cell.verdict in SUPPORT]
        if cell.verdict != NOT_JUDGED or cell.detail.split()[0] not in excused
    ]
    return [*rows, new_row("cells that differ from the manual", len(differing), "", at_most=0)]


def parse_options(cases: Mapping[str, Case]) -> argparse.Namespace:
    """Return the options, with ``python`` and ``perplexity`` for the judges' programs."""
    parser = new_parser(__doc__)
    parser.add_argument("--families", nargs="+", choices=list(cases), metavar="NAME", help="default: all")
    parser.add_argument("--dtype", choices=DTYPES, help="default: both")
    parser.add_argument(
        "--peers", type=Path, default=Path(sys.prefix), metavar="VENV", help="default: this one"
    )
    parser.add_argument(
        "--llama-cpp", type=Path, metavar="FOLDER", help="has llama-perplexity; default: PATH"
    )
    parser.add_argument(
        "--allow-missing",
        nargs="+",
        choices=JUDGES[1:],
        default=[],
        help="if these judges are missing, their cells are printed as not judged, and have no row",
    )
    parser.add_argument("--write-docs", action="store_true", help="write the rows into the manual")
    parser.add_argument("--work", type=Path, metavar="FOLDER", help="a new folder that keeps models and runs")
    options = parser.parse_args()
    options.python = options.peers / "bin/python"
    if not options.python.exists():
        parser.error(f"--peers: there is no {options.python}; give the folder of a virtual environment")
    folder = options.llama_cpp
    found = shutil.which("llama-perplexity", path=f"{folder}{os.pathsep}{folder}/bin" if folder else None)
    if folder and not found:
        parser.error(f"--llama-cpp: there is no llama-perplexity in {folder} or in its folder bin")
    options.perplexity = Path(found) if found else None
    if options.write_docs and options.dtype:
        parser.error("--write-docs needs both dtypes; leave out --dtype")
    if options.work and any(options.work.glob("*")):
        parser.error(f"--work: {options.work} is not empty")
    return options


def main() -> int:
    """Print a line for each cell, the counts, and one JSON object."""
    cases = list_cases()
    options = parse_options(cases)
    dtypes = [options.dtype] if options.dtype else DTYPES
    chosen = [(cases[name], dtype) for name in dict.fromkeys(options.families or cases) for dtype in dtypes]
    with (
        work_folder(options.work) as folder,
        contextlib.closing(Judges(options.python, options.perplexity, folder)) as judges,
    ):
        print_versions(*(f"{name} {version}" for name, version in judges.versions.items()))
        cells = compare(chosen, judges, folder)
    if options.write_docs:
        write_docs(cells, cases)
    rows = build_rows(cells, options.allow_missing)
    for title, is_step in (("cells", True), ("negative controls", False)):
        counts = Counter(cell.verdict for cell in cells if (cell.step in STEPS) == is_step)
        print(f"{title}: {', '.join(f'{count} {verdict}' for verdict, count in counts.items()) or 'none'}")
    for reason, count in Counter(cell.detail for cell in cells if cell.verdict == NOT_JUDGED).items():
        print(f"NOT JUDGED: {count}, since {reason}; see --peers and --llama-cpp")
    return report("compare_lifecycle", rows)


if __name__ == "__main__":
    sys.exit(main())
