"""Take a small model of every causal type of transformers through import, SFT, export and generation.

    python -m tools.compare.any_model --write-docs  # all types, and the manual's table
    python -m tools.compare.any_model --types nemotron_h  # some types

transformers and PEFT judge each result. The thirty most popular families also get FSDP on two ranks
with a kill, LoRA and bfloat16. A type passes if all its steps are ok, or if the plan refuses it with a reason
and a fix; none of the thirty may be refused.
"""

import argparse
import json
import logging
import multiprocessing
import os
import re
import shutil
import sys
import traceback
import warnings
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

# Forks follow, which a pool of threads would not survive.
os.environ.update(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false", HF_HUB_OFFLINE="1")

from tools.compare.any_model.configs import list_types
from tools.compare.any_model.steps import MORE_STEPS, STEPS, Steps
from tools.compare.lifecycle.cases import Material, write_material
from tools.compare.lifecycle.commands import import_shared_modules
from tools.compare.lifecycle.judges import OK, REFUSED, TRACEBACK, VerdictError
from tools.compare.pretrained.families_peer import transformers
from tools.lib.program import ROOT, Row, new_parser, new_row, report, work_folder

PAGE = ROOT / "docs/reference/custom-models.md"
POPULAR = (
    *("llama", "qwen2", "qwen3", "qwen3_moe", "qwen3_5", "qwen3_5_moe", "gemma4", "gpt_oss", "deepseek_v3"),
    *(
        "mistral3",
        "olmo3",
        "smollm3",
        "phi3",
        "gemma3",
        "qwen3_vl",
        "qwen2_5_vl",
        "glm4_moe",
        "glm4_moe_lite",
    ),
    *("minimax_m2", "seed_oss", "kimi_k25", "qwen3_next", "mistral4", "nemotron_h", "granitemoehybrid"),
    *("lfm2", "llama4", "kimi_linear", "glm_moe_dsa", "deepseek_v4"),
)
"""Those that Tinker, prime-rl, Axolotl and NeMo Automodel list."""
MIN_SHARE = 0.9
_TABLE = re.compile(r"(?m)^\| result \| `model_type` \|\n(?:\|.*\n)+")
_TIMEOUT_SECONDS = 900


@dataclass(frozen=True)
class Cell:
    """The result of a step of a type."""

    name: str
    step: str
    verdict: str
    detail: str
    decoding: str = ""


def walk(name: str, material: Material, folder: Path) -> Iterator[Cell]:
    """Run the steps of a type, up to the first that the later ones need and that fails."""
    steps = Steps(name, material, folder)
    # FSDP comes first, since its ranks are forks of a process that should not have run a job yet.
    for title, step in {**(MORE_STEPS if name in POPULAR else {}), **STEPS}.items():
        try:
            verdict, detail = OK, step(steps)
        except VerdictError as error:
            verdict, detail = error.verdict, error.detail
        except Exception:  # whatever tokenmill or a judge raises is a result
            verdict, detail = TRACEBACK, traceback.format_exc(limit=-3)
        yield Cell(name, title, verdict, detail, steps.decoding)
        if verdict != OK and title in STEPS:
            return


def _work(name: str, material: Material, folder: Path) -> None:
    cells = [asdict(cell) for cell in walk(name, material, folder)]
    (folder / "cells.json").write_text(json.dumps(cells))


def compare(name: str, material: Material, folder: Path) -> list[Cell]:
    """Return the cells of a type, which runs in a fork; a folder that has them already is not run again."""
    if not (folder / "cells.json").exists():
        shutil.rmtree(folder, ignore_errors=True)  # an interrupted call may have left a part
        folder.mkdir()
        process = multiprocessing.get_context("fork").Process(target=partial(_work, name, material, folder))
        process.start()
        process.join(_TIMEOUT_SECONDS)
        process.kill()
        process.join()
    if not (folder / "cells.json").exists():
        return [Cell(name, "import", TRACEBACK, "the process has ended without a result")]
    return [Cell(**values) for values in json.loads((folder / "cells.json").read_text())]


def summarise(cells: Sequence[Cell]) -> str:
    """Return the row of the manual's table for a type; empty if it fails."""
    if all(cell.verdict == OK for cell in cells):
        return cells[-1].decoding
    if [cell.verdict for cell in cells] == [REFUSED] and cells[0].name not in POPULAR:
        return "refused"
    return ""


def write_docs(results: dict[str, str]) -> None:
    """Replace the manual's table."""
    groups = defaultdict(list)
    for name, result in results.items():
        groups[result].append(f"`{name}`")
    order = ("packed", "own cache", "no cache", "refused")
    lines = [f"| {result} | {', '.join(groups[result])} |\n" for result in order if groups[result]]
    table = "".join(["| result | `model_type` |\n|---|---|\n", *lines])
    PAGE.write_text(_TABLE.sub(lambda _: table, PAGE.read_text()))


def parse_options() -> argparse.Namespace:
    """Return the options, with ``types`` filled in."""
    parser = new_parser(__doc__)
    parser.add_argument("--types", nargs="+", choices=list_types(), metavar="NAME", help="default: all")
    parser.add_argument("--write-docs", action="store_true", help="write the table, if all types pass")
    parser.add_argument(
        "--work", type=Path, metavar="FOLDER", help="keeps the runs; a later call resumes there"
    )
    options = parser.parse_args()
    options.is_whole = options.types is None
    if options.write_docs and not options.is_whole:
        parser.error("--write-docs needs all types; leave out --types")
    options.types = options.types or list_types()
    return options


def main() -> int:
    """Print a line for each type, the counts, and one JSON object."""
    options = parse_options()
    warnings.simplefilter("ignore")
    transformers.logging.set_verbosity(logging.ERROR)
    transformers.logging.disable_progress_bar()
    import_shared_modules()
    rows: list[Row] = []
    results = {}
    with work_folder(options.work) as folder, work_folder() as own:
        material = write_material(own)
        for name in options.types:
            cells = compare(name, material, folder / name)
            results[name] = summarise(cells)
            shown = [cell for cell in cells if cell.verdict != OK or results[name]]
            detail = "; ".join(f"{cell.step} {cell.verdict}: {cell.detail}" for cell in shown)
            print(f"{results[name] or 'FAILS':<10}{name}: {detail}", flush=True)
            rows.append(new_row(name, len(cells), "steps", ok=bool(results[name]), result=results[name]))
    num_running = sum(result not in ("", "refused") for result in results.values())
    print(f"transformers {transformers.__version__}: {num_running} of {len(results)} types run")
    if options.is_whole:
        rows.append(
            new_row("share of the types that run", num_running / len(results), "", 3, at_least=MIN_SHARE)
        )
    if options.write_docs and all(results.values()):
        write_docs(results)
    return report("compare_any_model", rows)


if __name__ == "__main__":
    sys.exit(main())
