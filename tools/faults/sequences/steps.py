"""The steps from which ``faults/sequences`` draws. Each returns the run that it changed, or None for all."""

import copy
import itertools
import os
import random
import shutil
from dataclasses import replace
from pathlib import Path

from tools.faults.sequences.commands import require
from tools.faults.sequences.files import is_complete, list_jobs, stat_files
from tools.faults.sequences.project import Judge, KnownRun, Project
from tools.faults.sequences.recipes import NUM_MARKS, append_rows, make_text, name_mark

SEEDS = (1, 2)
LENGTHS = (4, 8, 12)
"""The values of ``seed`` and ``num_steps`` between which a base moves."""
STEP_NAMES = (
    "run",
    "stop",
    "resume",
    "extend",
    "edit",
    "branch",
    "repeat",
    "remove",
    "publish",
    "gc",
    "rename",
    "copy",
)


class Steps:
    """One sequence, in the working folder."""

    def __init__(self, project: Project, judge: Judge, generator: random.Random) -> None:
        self._project = project
        self._judge = judge
        self._terminal = judge.terminal
        self._random = generator
        self._numbers = itertools.count(1)
        self._has_edited = False
        self._originals: dict[Path, dict[Path, int]] = {}
        """The files of each project that was left for its copy."""

    def take(self, name: str) -> None:
        """Take a step, check all files and the summaries that it can affect, and resume every run."""
        self._terminal.history.append(f"# {name}")
        run = getattr(self, name)()
        self._judge.check_files(self._project)
        for each in [run, *self._project.list_readers(run)] if run else self._project.runs:
            self._judge.check_summary(each)
        # A resume ends a stop and repairs references, which the next step must still find as they are.
        with self._terminal.on_a_copy():
            project = copy.deepcopy(self._project)
            for each in project.runs:
                self._judge.check_resume(each)
            self._judge.check_files(project)

    def finish(self) -> None:
        """Resume and verify every run."""
        for run in self._project.runs:
            self._judge.check_resume(run)
            self._terminal.give(f"verify {run.path}")
        self._judge.check_files(self._project)
        for folder, files in self._originals.items():
            require(stat_files(folder) == files, f"work on a copy has changed {folder}")

    def _choose(self, *recipes: str) -> KnownRun:
        runs = self._project.runs
        if recipes:
            runs = [run for run in runs if run.recipe in recipes and not run.original]
        return self._random.choice(runs)

    def _name_folder(self, name: str, parent: Path = Path("runs")) -> Path:
        return parent / f"{name}{next(self._numbers)}"

    def run(self) -> KnownRun:
        """Train with other options, or with earlier ones again."""
        run = self._choose("base", "adapter")
        run.options["train.seed"] = self._random.choice(SEEDS)
        if run.recipe == "base":
            run.options["train.num_steps"] = run.num_steps = self._random.choice(LENGTHS)
        self._project.start(run, self._terminal)
        return run

    def stop(self) -> KnownRun:
        """Press Ctrl-C in a longer training."""
        with self._terminal.interrupting(True):
            return self.extend()

    def resume(self) -> KnownRun:
        """Resume a run; a stopped one if there is any."""
        run = (
            next((each for each in self._project.runs if not is_complete(each.path)), None) or self._choose()
        )
        self._judge.check_resume(run)
        return run

    def extend(self) -> KnownRun:
        """Give a base more steps; from the most it returns to the fewest."""
        run = self._choose("base")
        run.num_steps = LENGTHS[(LENGTHS.index(run.num_steps) + 1) % len(LENGTHS)]
        run.options["train.num_steps"] = run.num_steps
        self._terminal.give(f"resume {run.path} --set train.num_steps={run.num_steps}")
        run.weights = ""
        run.num_tokens = None
        return run

    def edit(self) -> KnownRun:
        """Add a page to the input, and run each corpus again."""
        number = next(self._numbers)
        page = {
            "id": f"new{number}",
            "url": f"https://new.example/{number}",
            "text": make_text(self._random, 20),
        }
        append_rows(Path("pages.jsonl"), [page])
        self._has_edited = True
        self._project.has_first_data = False
        for run in [each for each in self._project.runs if each.recipe == "corpus"]:
            before = list_jobs(run.path)["tokens"]
            if run.original:
                self._terminal.give(f"repeat {run.original.path} --run-dir {run.path}")
            else:
                self._project.start(run, self._terminal)
            require(list_jobs(run.path)["tokens"] != before, f"{run.path} has not noticed the edit")
        return self._project.find("corpus")

    def branch(self) -> KnownRun:
        """Continue the base in a new run, which need not lie beside it; or delete such a run."""
        repeated = [run.original for run in self._project.runs]
        branches = [run for run in self._project.runs if run.recipe == "branch" and run not in repeated]
        if branches and self._random.random() < 0.5:
            self._terminal.history.append(f"rm -r {branches[-1].path}")
            shutil.rmtree(branches[-1].path)
            self._project.runs.remove(branches[-1])
            return self._project.find("base")
        num_steps = self._project.find("base").num_steps + 2
        path = self._name_folder("branch", Path(self._random.choice(["runs", "elsewhere"])))
        run = KnownRun(
            recipe="branch", path=path, num_steps=num_steps, options={"train.num_steps": num_steps}
        )
        self._project.start(run, self._terminal)
        return run

    def repeat(self) -> KnownRun:
        """Repeat a run, or give that command again to compare the two."""
        original = self._choose("corpus", "base", "adapter")
        run = next((each for each in self._project.runs if each.original is original), None)
        if run is None:
            path = self._name_folder("again")
            run = KnownRun(
                recipe=original.recipe, path=path, original=original, removed=set(original.removed)
            )
            self._project.runs.append(run)
        self._terminal.give(f"repeat {original.path} --run-dir {run.path}")
        run.options = dict(original.options)
        run.num_steps = original.num_steps
        run.base_weights = original.base_weights
        run.weights = ""
        run.num_tokens = None
        listed = self._terminal.give(f"remove {run.path}").output
        run.removed |= {name_mark(number) for number in range(2 * NUM_MARKS) if f"request-{number}" in listed}
        return run

    def remove(self) -> KnownRun:
        """Take down a page by its domain, its id or its text, or a row by its text."""
        run = self._choose("corpus", "adapter", "others")
        number = self._random.randrange(NUM_MARKS)
        if run.recipe == "adapter" or (run.recipe == "others" and self._random.random() < 0.5):
            number += NUM_MARKS
        mark = name_mark(number)
        entry = f"--text {mark}"
        if run.recipe == "corpus":
            self._project.has_first_data = False
            entry = self._random.choice([entry, f"--domain site{number}.example", f"--id page{number}"])
        had_mark = self._judge.marks.find(run.path, [mark])
        require(
            had_mark or mark in run.removed or run.recipe == "others",
            f"the search misses {mark} in {run.path}",
        )
        result = self._terminal.attempt(f"remove {run.path} {entry} --reason request-{number} --yes")
        run.removed.add(mark)
        if result.exit_code:
            require(
                run.recipe == "others" and "error:" not in result.output, f"remove fails:\n{result.output}"
            )
            run.named += result.output
        for reader in self._project.list_readers(run) if had_mark and run.recipe == "corpus" else ():
            is_named = reader.path.name in result.output
            require(
                is_named or not self._judge.marks.find(reader.path, [mark]), f"{reader.path} is not named"
            )
            if reader.recipe == "megatron":  # as the output advises
                self._terminal.give(f"remove {reader.path} {entry} --yes")
                reader.removed.add(mark)
        return run

    def publish(self) -> KnownRun:
        """Publish the corpus, always into the same folder."""
        run = next((each for each in self._project.runs if each.recipe == "publish"), None)
        public = Path.cwd().parent / "public"
        run = run or KnownRun(
            recipe="publish",
            path=Path("runs/publish"),
            options={"publish.folder": public},
        )
        if self._has_edited:  # only other data needs this option, and a removal does not
            run.options["publish.overwrite"] = "true"
        self._project.start(run, self._terminal)
        removed = self._project.find("corpus").removed
        for mark in map(name_mark, range(NUM_MARKS)):
            is_public = bool(self._judge.marks.find(public, [mark]))
            require(is_public != (mark in removed), f"{mark} is published: {is_public}")
        return run

    def gc(self) -> KnownRun | None:
        """Collect one run or all, with any of the options."""
        run = self._random.choice([None, self._choose(), self._project.find("base")])
        options = self._random.choice(["", "--release", "--superseded", "--superseded --release"])
        self._terminal.give(f"gc {run.path if run else 'runs'} {options} --quiet")
        return run

    def rename(self) -> KnownRun | None:
        """Rename a run, or the whole project."""
        if self._random.random() < 0.5:
            folder = Path.cwd().rename(self._name_folder("project", Path.cwd().parent))
            self._terminal.history.append(f"mv . {folder}")
            os.chdir(folder)
            return None
        run = self._choose()
        path = self._name_folder(run.recipe, run.path.parent)
        self._terminal.history.append(f"mv {run.path} {path}")
        run.path = run.path.rename(path)
        return run

    def copy(self) -> KnownRun | None:
        """Copy a run, or go on in a copy of the whole project."""
        if self._random.random() < 0.5:
            folder = self._name_folder("project", Path.cwd().parent)
            self._terminal.history.append(f"cp -a . {folder}; cd {folder}")
            shutil.copytree(".", folder, symlinks=True)
            self._originals[Path.cwd()] = stat_files(Path.cwd())
            os.chdir(folder)
            return None
        original = self._choose("corpus", "base", "adapter")
        path = self._name_folder("copy")
        self._terminal.history.append(f"cp -a {original.path} {path}")
        shutil.copytree(original.path, path, symlinks=True)
        run = replace(original, path=path, options=dict(original.options), removed=set(original.removed))
        self._project.runs.append(run)
        return run
