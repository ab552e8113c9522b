"""Seeded property tests (fuzzing) of tokenmill's parsers, with Numba's bounds checks.

    python -m tools.faults.inputs --quick  # the first inputs of each parser
    python -m tools.faults.inputs  # the long run
    python -m tools.faults.inputs --only html --seed 50000  # other inputs for one parser
    # one case, with its traceback and its input:
    python -m tools.faults.inputs --repeat html/input/17 --work DIR

No input may raise a raw exception, crash, hang, or break a property of its parser, and ten times the input
must take about ten times the CPU time. The parsers and their properties are in tools/lib/fuzzing.
"""

import argparse
import gc
import importlib
import logging
import os
import sys
from pathlib import Path

# Threads would not survive the fork of the process that runs the cases.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
os.environ.update(NUMBA_BOUNDSCHECK="1", NUMBA_DISABLE_JIT="0", HF_HUB_OFFLINE="1")
os.environ.setdefault("NUMBA_OPT", "0")  # compiling is most of the quick run's time

from tools.lib import injection
from tools.lib.fuzzing.checks import are_bounds_checked, find_failures, input_of_case, run_case
from tools.lib.fuzzing.generators import Target
from tools.lib.program import Row, format_row, new_row, report, work_folder

from tokenmill.base.jit import compiling

TARGETS = {
    "html": ("documents", 20_000, 1000),
    "encodings": ("documents", 10_000, 500),
    "warc": ("documents", 10_000, 300),
    "http": ("documents", 10_000, 300),
    "jsonl": ("documents", 10_000, 300),
    "csv": ("documents", 5000, 200),
    "wiki_html": ("documents", 10_000, 200),
    "wiki_snapshot": ("documents", 10_000, 100),
    "wiki_archive": ("documents", 10_000, 100),
    "robots": ("documents", 10_000, 200),
    "docx": ("office", 2000, 20),
    "pptx": ("office", 2000, 20),
    "xlsx": ("office", 2000, 20),
    "odt": ("office", 2000, 20),
    "epub": ("office", 2000, 20),
    "rtf": ("office", 2000, 20),
    "mail": ("office", 2000, 20),
    "mbox": ("office", 2000, 20),
    "words": ("texts", 10_000, 200),
    "filters": ("texts", 3000, 400),
    "pii": ("texts", 5000, 400),
    "tokenizer": ("texts", 3000, 100),
    "shards": ("files", 5000, 20),
    "npy": ("files", 5000, 20),
    "megatron": ("files", 5000, 20),
    "datatrove": ("files", 5000, 20),
    "tokenizer_config": ("files", 1000, 20),
    "yaml": ("files", 20_000, 200),
    "recipes": ("files", 2000, 50),
    "model_config": ("models", 5000, 20),
    "safetensors": ("models", 2000, 20),
    "gguf": ("models", 5000, 20),
}
"""Parser -> its module in tools.lib.fuzzing, and the seeded inputs and shapes of the long run."""
QUICK_SHARE = 0.02


def load_target(name: str, work: Path) -> Target:
    """Set a parser up, and run its valid examples, which also compiles its kernels."""
    folder = work / name
    folder.mkdir(exist_ok=True)
    target: Target = getattr(importlib.import_module(f"tools.lib.fuzzing.{TARGETS[name][0]}"), name)(folder)
    for example in target.examples:
        target.parse(example)
    return target


def check_target(name: str, options: argparse.Namespace, work: Path) -> Row:
    """Run the cases of a parser, and print how to repeat each failure."""
    target = load_target(name, work)
    _, num_inputs, num_shapes = TARGETS[name]
    if options.quick:
        num_inputs = round(QUICK_SHARE * num_inputs)
        num_shapes = 0  # CI times only the named shapes, which are far from the limit
    cases = [f"input/{options.seed + number}" for number in range(num_inputs)]
    num_damaged = sum(input_of_case(target, case) not in target.examples for case in cases)
    cases += [f"shape/{shape}" for shape in target.shapes]
    cases += [f"growth/{options.seed + number}" for number in range(num_shapes)]
    failed = []
    # The peak of a process never falls, so each measurement of memory has its own.
    for group in (cases, *([f"memory/{each}"] for each in target.memory)):
        for case, problem in find_failures(target, group):
            print(f"python -m tools.faults.inputs --repeat {name}/{case}  # {problem}", flush=True)
            failed.append(case)
    unit = f"failures in {num_damaged} damaged inputs and {len(cases) - num_inputs} shapes"
    row = new_row(name, len(failed), unit, at_most=0, failed=failed, ok=num_damaged > 0 and not failed)
    print(format_row(row), flush=True)
    return row


def repeat_case(full_name: str, work: Path) -> Row:
    """Run one case in this process."""
    name, _, case = full_name.partition("/")
    target = load_target(name, work)
    if not case.startswith("memory/"):
        (work / "input").write_bytes(input_of_case(target, case))
    run_case(target, case)
    return new_row(full_name, 0, "failures")


def main() -> int:
    """Run the control, and then the parsers."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="the first inputs, and the named shapes")
    parser.add_argument("--only", nargs="+", choices=TARGETS, metavar="PARSER", help=", ".join(TARGETS))
    parser.add_argument("--seed", type=int, default=0, help="of the first case; the others count on from it")
    parser.add_argument("--repeat", metavar="CASE", help="a case that a run has printed")
    parser.add_argument("--work", type=Path, help="a folder to keep; --repeat writes the file `input` there")
    options = parser.parse_args()
    if options.repeat and options.repeat.partition("/")[0] not in TARGETS:
        parser.error(f"--repeat expects PARSER/KIND/SEED, such as html/input/17; got {options.repeat}")
    logging.disable(logging.WARNING)
    # A child for each kernel and frequent collections save a task's memory, but make compiling slower.
    compiling._is_child.set()
    gc.set_threshold(200_000)
    names = options.only or list(TARGETS)
    rows = [
        new_row("control: a kernel reads beyond an array", int(are_bounds_checked()), "noticed", at_least=1)
    ]
    print(format_row(rows[0]), flush=True)
    with work_folder(options.work) as work:
        if options.repeat:
            rows.append(repeat_case(options.repeat, work))
        else:
            rows += [check_target(name, options, work) for name in names]
    return report("input_faults", rows)


if __name__ == "__main__":
    sys.exit(main())
