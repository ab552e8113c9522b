"""Give seeded sequences of commands to a project of several runs, and check it after every step.

The steps are run, stop, resume, extend, edit an input, branch, repeat, remove, publish, each kind of gc,
rename and copy. After each one, every model and the base of every adapter has its bytes, a removed text is
nowhere or its place was named, the summaries count every step once, and on a copy every run resumes with the
same result. At the end every run verifies. Each printed fix is run, and must end the refusal; if it offers
several commands, the further ones are run on a copy.

With --training, the steps are those of a user who steps into one training: other options, --from-step, a
copied checkpoint, another layout, an evaluation while it runs, Ctrl-C and gc. No saved step may be computed
again unasked, no kept checkpoint be lost or unlisted, and no sample be read twice within an epoch.

    python -m tools.faults.sequences                          # seeds 0 to 299
    python -m tools.faults.sequences --training               # seeds 0 to 199
    python -m tools.faults.sequences --seeds 17 --work /tmp/a # one sequence, whose files stay
    PYTHONPATH=OLDER/src python -m tools.faults.sequences     # another checkout
"""

import contextlib
import copy
import hashlib
import random
import shutil
import signal
import sys
from collections import Counter
from pathlib import Path

from tools.faults.sequences.commands import SequenceError, Terminal
from tools.faults.sequences.files import MarkFinder, digest_weights, find_tokenizer, list_jobs
from tools.faults.sequences.project import Judge, KnownRun, Project
from tools.faults.sequences.recipes import write_project
from tools.faults.sequences.steps import LENGTHS, SEEDS, STEP_NAMES, Steps
from tools.faults.sequences.training import STEP_WEIGHTS, TrainingLab
from tools.lib import injection
from tools.lib.program import new_row, report, work_folder

ALL_ROLES_EVERY = 10
"""Only every tenth sequence has the run with all further roles, which makes each command slower."""


class Lab:
    """The two projects from which sequences begin. Each is restored at the path where it was made."""

    def __init__(self, work: Path, terminal: Terminal) -> None:
        self._work = work
        self._folder = work / "home/project"
        self._projects: dict[str, Project] = {}
        self.terminal = terminal
        self._folder.mkdir(parents=True)
        write_project(self._folder)
        with contextlib.chdir(self._folder):
            project = Project()
            for recipe in ("corpus", "megatron", "base", "adapter", "others"):
                num_steps = LENGTHS[0] if recipe == "base" else 0
                run = KnownRun(recipe=recipe, path=Path("runs", recipe), num_steps=num_steps)
                if recipe == "others":
                    tokenizer = find_tokenizer(Path("runs/corpus")).read_bytes()
                    run.options["shards-again.tokenizer_sha256"] = hashlib.sha256(tokenizer).hexdigest()
                project.start(run, self.terminal)
                if recipe in ("adapter", "others"):
                    shutil.copytree(".", work / recipe, symlinks=True)
                    self._projects[recipe] = copy.deepcopy(project)
            self._judge = Judge(
                self.terminal, MarkFinder(Path("runs/corpus")), self._train_references(project)
            )

    def _train_references(self, project: Project) -> dict[tuple[object, int], str]:
        references: dict[tuple[object, int], str] = {}
        for seed in SEEDS:
            for num_steps in LENGTHS:
                path = Path(f"references/{seed}-{num_steps}")
                run = KnownRun(
                    recipe="base", path=path, options={"train.seed": seed, "train.num_steps": num_steps}
                )
                project.start(run, self.terminal)
                references[seed, num_steps] = digest_weights(list_jobs(path)["train"])
        return references

    def play(self, seed: int, num_steps: int) -> list[str]:
        """Run one sequence, and return the names of its steps; raises ``SequenceError``."""
        start = "adapter" if seed % ALL_ROLES_EVERY else "others"
        shutil.rmtree(self._folder.parent)
        shutil.copytree(self._work / start, self._folder, symlinks=True)
        self.terminal.history.clear()
        generator = random.Random(seed)
        names = generator.choices([*STEP_NAMES, "gc", "rename"], k=num_steps)  # these two have the most forms
        with contextlib.chdir(self._folder):
            project = copy.deepcopy(self._projects[start])
            self._judge.check_files(project)
            steps = Steps(project, self._judge, generator)
            for name in names:
                steps.take(name)
            steps.finish()
        return names


def main() -> int:
    """Print each sequence that fails with its commands, and the JSON line."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", help="one for each sequence")
    parser.add_argument("--training", action="store_true", help="the sequences of one training")
    parser.add_argument("--steps", type=int, help="steps of a sequence (8; with --training 4)")
    parser.add_argument("--work", type=Path, help="a new folder for the runs; the last sequence stays there")
    options = parser.parse_args()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
    taken = Counter[str]()
    num_failed = 0
    terminal = Terminal()
    seeds = options.seeds or range(200 if options.training else 300)
    with work_folder(options.work) as work:
        lab = TrainingLab(work, terminal) if options.training else Lab(work, terminal)
        for seed in seeds:
            try:
                names = lab.play(seed, options.steps or (4 if options.training else 8))
            except SequenceError as error:
                num_failed += 1
                print(f"seed {seed} FAILS: {error}", *terminal.history, sep="\n    ", flush=True)
            else:
                taken.update(names)
                print(f"seed {seed} ok: {' '.join(names)}", flush=True)
    step_names = STEP_WEIGHTS if options.training else STEP_NAMES
    rows = [new_row(f"steps that held: {name}", taken[name], "steps") for name in step_names]
    rows += [
        new_row(f"fixes that were run: {name}", count, "fixes") for name, count in terminal.fixes.items()
    ]
    rows.append(
        new_row("ended by Ctrl-C", terminal.num_interrupted, "commands", at_least=min(1, taken["stop"]))
    )
    rows.append(new_row(f"failed of {len(seeds)} sequences", num_failed, "sequences", at_most=0))
    return report("faults/sequences", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
