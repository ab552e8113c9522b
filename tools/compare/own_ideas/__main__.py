"""A user's package with a mixer, an optimizer, a loss, a schedule and a callback, on SLURM.

Wheels of tokenmill and of tests/examples/own_ideas are installed outside the checkout. The recipe
tests/examples/own_ideas.yaml then runs in float64: on one process; on a real SLURM with FSDP and two pipeline
stages, where the memory of a step's tensors is compared with the plan; and there once more, preempted.
Last, a callback raises on one of two ranks.
"""

import json
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

from tools.lib.cluster import Cluster, running_cluster
from tools.lib.program import ROOT, TOOLS, Row, exit_on_sigterm, new_parser, new_row, report, work_folder
from tools.lib.runs import (
    identical_row,
    manifest_checksums,
    output_files,
    print_versions,
    slurm_options,
    wait_until,
    write_yaml,
)
from tools.lib.wheel import install

from tokenmill.config.yaml_values import load_yaml
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.reading import folders_of

EXAMPLE = ROOT / "tests/examples/own_ideas"
SHARDED = {"pp": 2, "sharding": "parameters"}
RANKS, MEASURED_STEP, HELD_STEP = 4, 3, 5
MAX_SECONDS = 900.0


@dataclass(frozen=True, kw_only=True)
class Lab:
    """The installed program, its cluster and its folder."""

    program: Path
    cluster: Cluster
    work: Path

    @property
    def variables(self) -> dict[str, str]:
        """Of drivers and tasks; nothing leads to the checkout."""
        return {"PYTHONPATH": str(self.work / "watch"), "OMP_NUM_THREADS": "1"}

    def recipe(
        self, name: str, tasks: int, callback: dict[str, Any] | None = None, **config: Any
    ) -> list[str]:
        """Write the example's recipe with other options; returns the arguments that name it and its run."""
        value = load_yaml(str(EXAMPLE.with_suffix(".yaml"))).mapping
        value["inputs"]["documents"] = str(self.work / "texts.jsonl")
        train = value["jobs"]["train"]
        train["resources"] = {"tasks": tasks, "memory_bytes": 800_000_000}
        train["config"] |= {"dtype": "float64", "log_every_steps": 1, **config}
        train["config"]["callbacks"] += [callback] if callback else []
        if name not in ("one", "preempted"):
            del value["jobs"]["evaluate"], value["jobs"]["generate"]
        return [str(write_yaml(self.work / f"{name}.yaml", value)), "--run-dir", str(self.work / name)]

    def watcher(self, kind: str, number: int) -> dict[str, Any]:
        """A callback of watch.py."""
        return {"kind": f"own_ideas_watch.{kind}", "folder": str(self.work), "number": number}

    def on_slurm(self) -> list[str]:
        """The arguments that choose the cluster."""
        return slurm_options(
            self.work / "site.yaml", variables=self.variables, flags={"ntasks-per-node": "2"}
        )

    def start(self, name: str, *words: str) -> "subprocess.Popen[bytes]":
        """Start a command that writes to NAME.out and NAME.err."""
        environment = self.cluster.environment | self.variables
        with (self.work / f"{name}.out").open("wb") as out, (self.work / f"{name}.err").open("wb") as err:
            return subprocess.Popen(
                [self.program, *words], cwd=self.work, env=environment, stdout=out, stderr=err
            )

    def finish(self, name: str, process: "subprocess.Popen[bytes]", *, fails: bool = False) -> str:
        """Wait for a command; returns its output, with that of errors if it is to fail."""
        try:
            code = process.wait(MAX_SECONDS)
        finally:
            process.kill()
        out, err = ((self.work / f"{name}.{kind}").read_text() for kind in ("out", "err"))
        if bool(code) != fails:
            sys.exit(f"{name} ended with {code}:\n{out}{err}")
        print(f"{name}: ended at {time.strftime('%T')}", flush=True)
        return out + err if fails else out

    def run(self, name: str, *words: str, fails: bool = False) -> str:
        """Start a command and finish it."""
        return self.finish(name, self.start(name, *words), fails=fails)

    def outputs(self, name: str, job: str) -> dict[str, Path]:
        """The files of a job of a run."""
        return output_files(folders_of(str(self.work / name))[job])

    def checkpoint(self, name: str) -> tensor_files.Checkpoint:
        """The last checkpoint of a run."""
        return tensor_files.Checkpoint(str(self.outputs(name, "train")["checkpoint/index.json"]))

    def records(self, name: str, job: str, file: str) -> list[dict[str, Any]]:
        """The lines of an output."""
        return [json.loads(line) for line in self.outputs(name, job)[file].read_text().splitlines()]


def package_rows(lab: Lab) -> list[Row]:
    """The package is small, tokenmill is the wheel's, and its source does not know the package."""
    # The package also has a preference loss for the manual, which this recipe does not use.
    sources = [EXAMPLE / name for name in ("own_ideas/layers.py", "own_ideas/training.py", "pyproject.toml")]
    program = "import own_ideas, tokenmill; print(own_ideas.__file__); print(tokenmill.__file__)"
    command = [str(lab.program.with_name("python")), "-c", program]
    files = subprocess.check_output(command, cwd=lab.work, env=lab.variables, text=True).splitlines()
    naming = [path for path in ROOT.glob("src/**/*.py") if "own_ideas" in path.read_text()]
    return [
        new_row(
            "the package", sum(len(path.read_text().splitlines()) for path in sources), "lines", at_most=150
        ),
        new_row(
            "imported from wheels",
            sum(str(lab.work / "venv") in file for file in files),
            "packages",
            at_least=2,
        ),
        new_row("files of src that name it", len(naming), "files", at_most=0),
    ]


def sharded_rows(lab: Lab) -> list[Row]:
    """Four ranks on SLURM against one process, and against the plan."""
    lab.run("one", "run", *lab.recipe("one", 1), "--executor", "local")
    words = [
        *lab.recipe("sharded", RANKS, lab.watcher("Measure", MEASURED_STEP), parallel=SHARDED),
        *lab.on_slurm(),
    ]
    plan = json.loads(lab.run("plan", "plan", *words, "--only-layouts", "--json"))
    lab.run("sharded", "run", *words)
    one, many = (lab.checkpoint(name).tensors("") for name in ("one", "sharded"))
    error = max(float((many[name] - one[name]).abs().max()) for name in {*one, *many})
    rows = [
        new_row(f"{len(one)} tensors of weights and momentum, against one process", error, "", at_most=1e-10)
    ]
    ours, theirs = (lab.records(name, "train", "metrics/metrics.jsonl") for name in ("sharded", "one"))
    for key in ("loss", "loss/ConfidencePenalty", "Progress/smooth_loss", "Progress/weight_norm"):
        error = max(abs(a[key] - b[key]) for a, b in zip(ours, theirs, strict=True))
        rows.append(new_row(f"{key} of all steps, against one process", error, "", at_most=1e-10))
    for stage in plan["train"]["asked"]["memory"]:
        number = stage.pop("pp_rank")
        planned = sum(size for part, size in stage.items() if part not in ("layers", "peak_microbatches"))
        peak = max(int(path.read_text()) for path in lab.work.glob(f"peak-{number}-*"))
        limits = {
            "peer": round(planned / 1e6, 2),
            "ratio": round(peak / planned, 3),
            "at_least": 0.9,
            "at_most": 1.1,
        }
        rows.append(
            new_row(f"peak memory of stage {number}, against the plan", peak / 1e6, "MB", 2, **limits)
        )
    return rows


def preempted_rows(lab: Lab) -> list[Row]:
    """The same run, preempted in the middle, against the undisturbed one."""
    words = lab.recipe("preempted", RANKS, lab.watcher("Hold", HELD_STEP), parallel=SHARDED)
    driver = lab.start("preempted", "run", *words, *lab.on_slurm())
    try:
        wait_until(lambda: driver.poll() is not None or bool((lab.work / "held").read_text()), MAX_SECONDS)
        if (lab.work / "held").exists():
            lab.cluster.preempt((lab.work / "held").read_text())
    finally:
        lab.finish("preempted", driver)
    logs = "".join(path.read_text() for path in lab.work.glob("preempted/jobs/train-*/**/*.log"))
    resumed = max(map(int, re.findall(r"resuming after step (\d+)", logs)), default=0)
    # The index holds the config, in which the two runs have other callbacks.
    actual, expected = (
        {
            key: value
            for key, value in manifest_checksums(lab.work / name, "train").items()
            if "index" not in key
        }
        for name in ("preempted", "sharded")
    )
    states = [
        lab.checkpoint(name).state.extra["counters"]["callbacks"]["Progress"]
        for name in ("preempted", "sharded")
    ]
    return [
        new_row("preempted: resumed after step", resumed, "", at_least=HELD_STEP, at_most=HELD_STEP + 2),
        identical_row("preempted: weights and momentum", actual, expected),
        new_row(
            "preempted: the callback's state is the same",
            json.loads(states[0])["loss"],
            "",
            ok=states[0] == states[1],
        ),
    ]


def use_rows(lab: Lab) -> list[Row]:
    """Evaluation and samples of the preempted run, against those of one process."""
    names = ("preempted", "one")
    results = [
        json.loads(lab.outputs(name, "evaluate")["results/results.json"].read_text()) for name in names
    ]
    ours, theirs = (
        task["metrics"]["bits_per_byte"]["value"] for each in results for task in each["tasks"].values()
    )
    texts = [
        json.loads(path.read_text())["text"]
        for name in names
        for path in lab.outputs(name, "generate").values()
    ]
    print(f"generated: {texts[0]!r}", flush=True)
    return [
        new_row(
            "evaluation",
            ours,
            "bits per byte",
            4,
            peer=round(theirs, 4),
            ratio=ours / theirs,
            at_least=0.9999,
            at_most=1.0001,
        ),
        new_row("the same generated text", len(texts[0]), "characters", ok=texts[0] == texts[1] != ""),
    ]


def failure_row(lab: Lab) -> Row:
    """The message of a run whose callback raises on one rank."""
    words = lab.recipe("failing", 2, {"kind": "own_ideas_watch.Fail"})
    output = lab.run("failing", "run", *words, "--executor", "processes", "--workers", "2", fails=True)
    found = re.findall(r"own_ideas_watch\.py line \d+, step 1 on rank 1", " ".join(output.split()))
    return new_row(
        "an error on one rank is reported with file, line and rank", len(found), "times", at_least=1
    )


def main() -> int:
    """Install, run and compare; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--folder", type=Path, help="an empty folder, which is kept")
    arguments = parser.parse_args()
    exit_on_sigterm()
    print_versions()
    with work_folder(arguments.folder) as work, running_cluster() as cluster:
        (work / "watch").mkdir()
        shutil.copy(TOOLS / "compare/own_ideas/watch.py", work / "watch/own_ideas_watch.py")
        (work / "texts.jsonl").write_text(
            "".join(json.dumps({"text": text}) + "\n" for text in topics.values())
        )
        lab = Lab(program=install(work, EXAMPLE), cluster=cluster, work=work)
        rows = [
            *package_rows(lab),
            *sharded_rows(lab),
            *preempted_rows(lab),
            *use_rows(lab),
            failure_row(lab),
        ]
    return report("own_ideas", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
