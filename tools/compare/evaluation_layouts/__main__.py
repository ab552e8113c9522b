r"""Check that an evaluation does not depend on its layout, and that it survives faults.

layouts: a task alone, several processes, gangs with tensor, pipeline and data parallel ranks
slurm:   sixteen array tasks on a real SLURM of this machine
faults:  there, two tasks and a node are killed in the middle, and the driver; then `tokenmill resume`
plan:    90,000 units are planned, cut into arrays and shown

    python -m tools.compare.evaluation_layouts --quick
    python -m tools.compare.evaluation_layouts --only layouts --items ROWS \
        --model SmolLM2-135M-Instruct.Q4_1.gguf
"""

import argparse
import shutil
import sys
from pathlib import Path

from tools.compare.evaluation_layouts import plan
from tools.compare.evaluation_layouts.faults import Disturbed
from tools.compare.evaluation_layouts.input import make_input, rows_folder
from tools.compare.evaluation_layouts.runs import ARRAY, LOCAL, ONE, Model, Outputs, Study
from tools.lib.cluster import running_cluster
from tools.lib.program import ROOT, Row, new_parser, report, work_folder
from tools.lib.runs import PROCESSES, print_versions, slurm_options

ROWS = ("plan", "layouts", "slurm", "faults")
ITEMS, QUICK_ITEMS = 40, 12
"""Rows of every benchmark."""
QUICK = Model(preset="test", num_steps=50)


def study_of(options: argparse.Namespace, work: Path) -> Study:
    """The model and its items."""
    source = rows_folder(options.items, options.cache)
    shutil.rmtree(work / "input", ignore_errors=True)
    inputs = make_input(source, work / "input", QUICK_ITEMS if options.quick else ITEMS)
    model = QUICK if options.quick else Model()
    if options.model:
        model = Model(path=options.model.resolve())
    print(f"{inputs.num_items} items of {source}", flush=True)
    return Study(folder=work / "run", input=inputs, model=model)


def on_slurm(options: argparse.Namespace, work: Path, study: Study, reference: Outputs) -> list[Row]:
    """Rows of the cluster."""
    rows: list[Row] = []
    placement = slurm_options(work / "lab.yaml")
    with running_cluster(existing=options.lab) as cluster:
        if "slurm" in options.only:
            study.run(ARRAY.name, study.jobs_of(ARRAY), *placement, cluster=cluster)
            rows += study.outputs(ARRAY).rows(ARRAY.name, reference)
        if "faults" in options.only:
            rows += Disturbed(study=study, cluster=cluster, placement=placement).rows(reference)
    return rows


def run_rows(options: argparse.Namespace, work: Path) -> list[Row]:
    """Rows of all selected checks."""
    rows = plan.rows(work / "plan") if "plan" in options.only else []
    if set(options.only) <= {"plan"}:
        return rows
    study = study_of(options, work)
    layouts = LOCAL if "layouts" in options.only else ()
    jobs = {name: job for layout in (ONE, *layouts) for name, job in study.jobs_of(layout).items()}
    study.run("local", jobs, *PROCESSES)
    reference = study.outputs(ONE)
    for layout in layouts:
        rows += study.outputs(layout).rows(layout.name, reference)
    if {"slurm", "faults"} & set(options.only):
        rows += on_slurm(options, work, study, reference)
    return rows


def main() -> int:
    """Run, print the rows and the JSON document; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=ROWS, help="checks to run")
    parser.add_argument("--quick", action="store_true", help="fewer items, a tiny model")
    parser.add_argument("--items", type=Path, help="folder of published rows (default: as the quickstart)")
    parser.add_argument("--model", type=Path, help="GGUF file or Hugging Face folder (default: train one)")
    parser.add_argument("--lab", type=Path, help="folder of a local cluster that runs (default: start one)")
    parser.add_argument("--work", type=Path, help="folder of the runs, kept (default: a temporary one)")
    parser.add_argument("--cache", type=Path, default=ROOT / ".cache", help="downloads of tools/quickstart")
    options = parser.parse_args()
    print_versions()
    with work_folder(options.work) as work:
        return report("evaluation_layouts", run_rows(options, work), table=True)


if __name__ == "__main__":
    sys.exit(main())
