"""The examples of submitit's documentation under submitit and under tokenmill, on a local SLURM cluster.

    python -m tools.compare.submitit_examples SUBMITIT_CHECKOUT [--calls 1000] [--only NAME ...]

The two programs of an example differ only in the import. Both get the edits in ``list_examples``: local
data, gloo, this cluster's partition and size, and repairs where an example fails under submitit itself.

The case `calls` is a plain loop of short calls. Its CPU time is that of the program and the whole cluster.
"""

import os
import re
import resource
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

from tools.bench.executors.cluster import MeteredCluster
from tools.lib.cluster import running_cluster
from tools.lib.program import Row, exit_on_sigterm, new_parser, new_row, report, work_folder

IMPORTS = {"submitit": "import submitit", "tokenmill": "from tokenmill import submitit"}
MAX_SECONDS = 3600
PRELUDE = """
import asyncio, random, re, time
import submitit
from operator import add
def show(*values):
    print("RESULT", *values)
def wait_for(job, text):
    while text not in (job.stdout() or ""):
        assert not job.done()
        time.sleep(0.2)
random.seed(1)
log_folder = "log_test/%j"
"""
EXECUTOR = "executor = submitit.AutoExecutor(folder=log_folder)\n"
SHOW_JOBS = "show([(job.job_id.partition('_')[2], job.result()) for job in jobs])"
CATCH = """try:
    job.result()
except submitit.core.utils.FailedJobError as error:
    show(str(error).splitlines()[0], "ZeroDivisionError" in str(error))
time.sleep(3)"""
RANKS = """
process = sum
executor.update_parameters(tasks_per_node=2, nodes=2)
job = executor.submit(my_func, range(8))
show(job.results(), re.findall("(?:There are|I'm).*", job.stdout()))
"""
NETWORK = """
class Model(list):
    def dump(self, path):
        Path(path).write_text("".join(self))
    def train(self):
        self.append("ab"[len(self)])
        print("training", flush=True)
        time.sleep(600 if len(self) == 1 else 0)
        return list(self)
"""


def edit(text: str, changes: dict[str, str]) -> str:
    """Replace parts of an example, all of which must exist."""
    for old, new in changes.items():
        if old not in text:
            sys.exit(f"error: the example no longer has {old!r}; use a checkout of submitit 1.5.4")
        text = text.replace(old, new)
    return text


def find_block(page: Path, mark: str) -> str:
    """Return the first Python block of a page that has some text."""
    blocks: list[str] = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    block = next(block for block in blocks if mark in block)
    # With one minute, submitit's notice of 90 seconds fails whichever job runs at SLURM's next check.
    return block.replace('"dev"', '"cpu"').replace("timeout_min=1,", "timeout_min=5,")


def list_examples(checkout: Path) -> dict[str, str]:
    """Return the programs by name; each prints what is compared with ``show``."""
    page = checkout / "docs/examples.md"
    awaiting = edit(find_block(page, "awaitable"), {"print(result)": "results.append(result)"})
    awaiting = f"results = []\nasync def main():\n{textwrap.indent(awaiting, '    ')}asyncio.run(main())\n"
    batch = "whatever = [-1, -2, 3]\nmyfunc = abs\n" + find_block(page, "executor.batch")
    errors = edit(find_block(page, "truediv"), {"job.result()": CATCH})
    tasks = edit(find_block(page, "job.task(2)"), {"print(job.result())": "show(job.results())"})
    return {
        "readme": find_block(checkout / "README.md", "AutoExecutor") + "show(output)",
        "explained": find_block(page, "log_test/%j") + "show(output, job.paths.folder.name == job.job_id)",
        "array": find_block(page, "map_array") + SHOW_JOBS,
        "batch": EXECUTOR + batch + SHOW_JOBS,
        "concurrent": find_block(page, "num_finished") + "show(outputs)",
        "asyncio": awaiting + "show(sorted(results))",
        "errors": errors + "show('ZeroDivisionError' in full_stderr)",
        "command": find_block(page, "executor.submit(function)") + "show(job.result())",
        "tasks": tasks,
        "environment": EXECUTOR + find_block(page, "JobEnvironment") + RANKS,
        "checkpointing": build_checkpointing(checkout / "docs/checkpointing.md"),
        "mnist": build_mnist(checkout / "docs/mnist.py"),
        "torch_distributed": build_distributed(checkout / "docs/examples/torch_distributed.py"),
    }


def build_checkpointing(page: Path) -> str:
    """Fill the gaps of the page's training, and interrupt it once."""
    changes = {
        "... # initialize your model": "Model()",
        "... # load your model": "Model(Path(checkpointpath).read_text())",
        "# train your model": "return self.model.train()",
        "from .network import NetworkTraining": "",
        "your_partition": "cpu",
        "some/path/for/checkpointing/your/": "",
    }
    text = edit(find_block(page, "class NetworkTraining") + find_block(page, "logs_training"), changes)
    return NETWORK + text + "wait_for(job, 'training\\n')\njob._interrupt(timeout=True)\nshow(job.result())"


def build_mnist(file: Path) -> str:
    """Train on the digits that scikit-learn ships, with seeds, and preempt at a fixed stage."""
    changes = {
        "import fetch_openml": "import load_digits",
        'fetch_openml("mnist_784", version=1, ': "load_digits(",
        "X.numpy(), y.numpy()": "X, y",
        "test_size=10000": "test_size=500, random_state=0",
        "trainer, 5000": "trainer, 1000",
        'multi_class="auto"': "random_state=0",
        "time.sleep(25)": "wait_for(job, 'Data Cleaning')",
        "print(job.stdout())": """show(ex.cluster, score, re.findall(".* stage '.*", job.stdout()))""",
        'print(f"Sparsity': 'show(f"Sparsity',
    }
    return edit(file.read_text(), changes)


def build_distributed(file: Path) -> str:
    """Use gloo on the loopback address, since the names of the cluster's nodes do not resolve."""
    changes = {
        "NUM_TASKS_PER_NODE = 8": "NUM_TASKS_PER_NODE = 2",
        "devlab": "cpu",
        "# Using the (default)": "os.environ.update(MASTER_ADDR='127.0.0.1', GLOO_SOCKET_IFNAME='lo')  #",
        '"nccl"': '"gloo"',
        ".cuda()": "",
        "time.sleep(120)": "",
        "print(job.results()[0])": "show(job.results(), re.findall('.*(?:rank|size): .*', job.stdout()))",
    }
    return edit(file.read_text(), changes)


def run_program(text: str, side: str, folder: Path, environment: dict[str, str]) -> list[str]:
    """Return the results that a program shows; none if it fails."""
    folder.mkdir(parents=True)
    (folder / "example.py").write_text((PRELUDE + text).replace("import submitit", IMPORTS[side]))
    done = subprocess.run(
        [sys.executable, "example.py"],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=MAX_SECONDS,
        check=False,
    )
    results = [] if done.returncode else re.findall("^RESULT (.*)", done.stdout, re.MULTILINE)
    print(f"{folder.parent.name}, {side}: {results or done.stderr[-3000:]}", flush=True)
    return results


def compare_examples(examples: dict[str, str], work: Path) -> list[Row]:
    """Return a row for each example. submitit reads the state of a job from the accounting."""
    rows = []
    with running_cluster(accounting=True, options=("--gpus", "2", "--slurmd-timeout", "120")) as cluster:
        for name, text in examples.items():
            theirs, ours = (
                run_program(text, side, work / name / side, cluster.environment) for side in IMPORTS
            )
            is_equal = bool(theirs) and theirs == ours
            rows.append(new_row(f"{name} gives submitit's results", int(is_equal), "", at_least=1))
    return rows


def measure_calls(num_calls: int, side: str, work: Path) -> dict[str, float]:
    """Return the SLURM jobs, with each task of an array, and the CPU seconds of a loop on a new cluster."""
    text = EXECUTOR + f"jobs = [executor.submit(add, k, 1) for k in range({num_calls})]\n"
    text += f"show([job.result() - 1 for job in jobs] == list(range({num_calls})))"
    with (
        tempfile.TemporaryDirectory(prefix="tm-submitit-", dir="/tmp") as short,
        MeteredCluster(Path(short, "lab"), nodes=2) as cluster,
    ):
        seconds = -cluster.seconds() - sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        if run_program(text, side, work / "calls" / side, cluster.environment) != ["True"]:
            sys.exit(f"error: the calls under {side} have wrong results")
        seconds += sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        cluster.wait_until_empty(MAX_SECONDS)
        seconds += cluster.seconds()
        probe = ["sbatch", "--parsable", "--hold", "--wrap=true"]  # a new cluster numbers its jobs from 1
        next_id = int(subprocess.check_output(probe, env=cluster.environment))
    return {"SLURM jobs": next_id - 1, "CPU seconds": seconds}


def compare_calls(num_calls: int, work: Path) -> list[Row]:
    """Return the rows of the loop."""
    theirs, ours = (measure_calls(num_calls, side, work) for side in IMPORTS)
    rows = []
    for unit, limit, depends_on_load in (("SLURM jobs", 0.1, False), ("CPU seconds", 0.2, True)):
        ratio = ours[unit] / theirs[unit]
        name = f"{num_calls:,} calls of submit"
        row = new_row(name, ours[unit], unit, 1, peer=round(theirs[unit], 1), ratio=ratio, at_most=limit)
        rows.append(row | {"depends_on_load": depends_on_load})
    return rows


def main() -> int:
    """Run the comparison."""
    parser = new_parser(__doc__)
    parser.add_argument("checkout", type=Path, help="a checkout of facebookincubator/submitit")
    parser.add_argument("--calls", type=int, default=1000, help="size of the loop; 0 leaves it out")
    parser.add_argument("--only", nargs="+", default=[], help="names of examples, or calls")
    parser.add_argument("--work", type=Path, help="a new folder that keeps the programs and their logs")
    options = parser.parse_args()
    exit_on_sigterm()
    examples = list_examples(options.checkout)
    names = [*examples, "calls"]
    if set(options.only) - set(names):
        parser.error(f"--only takes {', '.join(names)}")
    names = options.only or names
    examples = {name: text for name, text in examples.items() if name in names}
    with work_folder(options.work) as work:
        # In an environment without bytecode, each of submitit's jobs would compile NumPy.
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.environ.setdefault("PYTHONPYCACHEPREFIX", str(work / "bytecode"))
        rows = compare_examples(examples, work) if examples else []
        if options.calls and "calls" in names:
            rows += compare_calls(options.calls, work)
    return report("submitit_examples", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
