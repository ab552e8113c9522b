"""The state of a project in ``faults/sequences``: what was done to each run, and what must hold for it."""

import json
from dataclasses import dataclass, field
from pathlib import Path

from tools.faults.sequences.commands import Terminal, require
from tools.faults.sequences.files import MarkFinder, digest_weights, is_complete, list_jobs
from tools.faults.sequences.recipes import RESULTS, TOKENS_PER_STEP, list_inputs


@dataclass(kw_only=True, eq=False)
class KnownRun:
    """A run, as its user remembers it."""

    recipe: str
    path: Path
    """From the project's folder, which is the working folder."""
    options: dict[str, object] = field(default_factory=dict)
    original: "KnownRun | None" = None
    """The run that it repeats."""
    num_steps: int = 0
    """The steps of pretraining behind its model."""
    weights: str = ""
    base_weights: str = ""
    """The digests of its model, and of the model that it was trained on."""
    num_tokens: int | None = None
    """All tokens of its last summary."""
    removed: set[str] = field(default_factory=set)
    named: str = ""
    """The output of the removals that said that they were not complete."""


@dataclass(kw_only=True)
class Project:
    """Several runs. The first of each recipe gives its results to the others."""

    runs: list[KnownRun] = field(default_factory=list)
    has_first_data: bool = True
    """Whether no edit or removal has changed a corpus."""

    def find(self, recipe: str) -> KnownRun:
        """Return the first run of a recipe."""
        return next(run for run in self.runs if run.recipe == recipe)

    def list_readers(self, run: KnownRun) -> list[KnownRun]:
        """Return the runs that have a result of this one as an input."""
        if run is not self.find(run.recipe):
            return []
        given = {name for name, (recipe, _) in RESULTS.items() if recipe == run.recipe}
        return [each for each in self.runs if given.intersection(list_inputs(each.recipe))]

    def format_command(self, run: KnownRun) -> str:
        """Return the command that makes a run, with today's names of the others."""
        values = dict(run.options)
        for name in filter(RESULTS.__contains__, list_inputs(run.recipe)):
            recipe, port = RESULTS[name]
            values[f"inputs.{name}"] = f"{self.find(recipe).path}:{port}"
        file = "publish" if run.recipe == "publish" else f"{run.recipe}.yaml"
        return f"run {file} --run-dir {run.path} " + " ".join(
            f"--set {key}={value}" for key, value in values.items()
        )

    def start(self, run: KnownRun, terminal: Terminal) -> None:
        """Give a run's command, after which it may have another model."""
        if run not in self.runs:
            self.runs.append(run)
        terminal.give(self.format_command(run))
        run.weights = ""
        run.num_tokens = None
        if "model" in list_inputs(run.recipe):
            base = self.find("base")
            run.base_weights = digest_weights(list_jobs(base.path)["train"])
            if run.recipe != "branch":
                run.num_steps = base.num_steps


@dataclass(frozen=True)
class Judge:
    """The checks after a step."""

    terminal: Terminal
    marks: MarkFinder
    references: dict[tuple[object, int], str]
    """The weights of an uninterrupted training on the first data, by its seed and steps."""

    def check_files(self, project: Project) -> None:
        """Check the models and the removed texts of all runs."""
        stored = {digest_weights(job) for job in project.find("base").path.glob("jobs/*")}
        for run in project.runs:
            require(run.base_weights in {"", *stored}, f"the base of {run.path} is gone")
            if run.num_steps and (run.weights or is_complete(run.path)):
                self._check_weights(run, project)
            for path in self.marks.find(run.path, run.removed):
                place = path.relative_to(run.path).parts[:2][-1]
                require(place in run.named, f"a removed text is in {path}, which was not named")

    def _check_weights(self, run: KnownRun, project: Project) -> None:
        weights = digest_weights(list_jobs(run.path)["train"])
        require(weights and run.weights in ("", weights), f"the model of {run.path} is lost or changed")
        run.weights = weights
        if run.recipe == "base" and project.has_first_data:
            key = (run.options.get("train.seed", 1), run.num_steps)
            require(weights == self.references[key], f"{run.path} differs from an uninterrupted training")

    def check_summary(self, run: KnownRun) -> None:
        """Check that the summary of a complete model has each step of its history once."""
        if not run.num_steps or not is_complete(run.path):
            return
        summary = json.loads(self.terminal.give(f"training-summary {run.path} --json --workers 1").stdout)
        stages = [stage for stage in summary["stages"] if stage["method"] == "pretraining"]
        counted = sum(each["tokens"] for stage in stages for each in stage["inputs"])
        expected = run.num_steps * TOKENS_PER_STEP
        require(counted == expected, f"the summary of {run.path} has {counted} tokens, not {expected}")
        require(not summary["external_models"], f"{run.path} has lost {summary['external_models']}")
        require(run.num_tokens in (None, summary["tokens"]), f"the summary of {run.path} has changed")
        run.num_tokens = summary["tokens"]

    def check_resume(self, run: KnownRun) -> None:
        """Check that a run resumes to its end, with the jobs that it has."""
        before = list_jobs(run.path)
        self.terminal.give(f"resume {run.path}")
        require(is_complete(run.path), f"{run.path} is not complete")
        is_same = list_jobs(run.path) == before
        require(is_same or run.recipe == "publish", f"jobs of {run.path} have begun anew")
