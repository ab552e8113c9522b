"""The dry run of a later link of a chain, whose input is a run that an earlier link has yet to make.

A full plan needs the inputs. This dry run checks all the rest: the flags, the configs, the other inputs, the
parallel layout and the ``#SBATCH`` lines.
"""

import os
import re
from collections.abc import Sequence

from tokenmill import recipes, storage
from tokenmill.api.admission import check_batch_script
from tokenmill.api.estimates import (
    check_estimates,
    estimate_jobs,
    fit_recipe,
    plain_estimates,
    print_estimates,
    quiet_estimates,
)
from tokenmill.api.hardware import with_budget_hardware, with_placed_hardware
from tokenmill.api.options import Output, print_warning
from tokenmill.api.placement import PlacementOptions
from tokenmill.config import yaml_values
from tokenmill.config.typos import correct_typo
from tokenmill.executors.references.finder import InputFinder, is_bare_name
from tokenmill.executors.references.model_names import path_or_hub
from tokenmill.recipes.benchmark_names import check_names
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.flags.short_keys import expand_overrides
from tokenmill.recipes.given_inputs.hints import describe_inputs
from tokenmill.recipes.given_inputs.paths import expand_paths
from tokenmill.recipes.loading import load_for_estimate, read_draft
from tokenmill.recipes.optional_jobs import choose_optional_jobs
from tokenmill.recipes.sweep.section import read_section
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.jobs.ports import NAMED_INPUTS
from tokenmill.run_folder.reading import folders_of

_FILE_OR_GLOB = re.compile(r"[*?\[]|\.[A-Za-z]{2,}$")
_INPUTS_FROM_RUNS = ("heldout", "tokenizer")
"""The inputs of a job that a run supplies along with its token shards or its model."""


class LaterInputs:
    """The inputs of a command that name runs which are missing or unfinished.

    Args:
        recipe: the recipe's name or file.
        overrides: the command's overrides.
        run_dir: the command's run folder.
        awaited: the values of ``--after``.

    Attributes:
        missing: the run folders that do not exist.
        unfinished: the runs that exist and are not complete.
    """

    def __init__(self, recipe: str, overrides: Sequence[str], run_dir: str, awaited: Sequence[str]) -> None:
        self._recipe = recipe
        self._overrides = overrides
        self._run_dir = run_dir
        self._awaited = {os.path.abspath(word) for word in awaited}
        values = yaml_values.load_yaml(recipes.find_recipe(recipe))
        _, values, other_overrides = read_section(values, expand_overrides(values, overrides))
        draft = read_draft(values, other_overrides, need_inputs=False)
        self._draft = choose_optional_jobs(expand_paths(draft))
        texts = [text for value in self._draft.inputs.values() for text in paths_of(value)]
        folders = list(dict.fromkeys(_name_folder(text) for text in texts if storage.is_local(text)))
        self.missing = [folder for folder in folders if self._is_future_run(folder)]
        self.unfinished = [folder for folder in folders if _is_unfinished_run(folder)]

    def _is_future_run(self, folder: str) -> bool:
        """Return whether a path is missing, and is awaited or located where runs are kept."""
        path = os.path.abspath(folder)
        if os.path.lexists(path) or path == os.path.abspath(self._run_dir):
            return False
        if path in self._awaited:
            return True
        parent, name = os.path.split(path)
        is_beside_run = parent == os.path.dirname(os.path.abspath(self._run_dir)) and parent != os.getcwd()
        if _FILE_OR_GLOB.search(name) or not (is_beside_run or os.path.basename(parent) == "runs"):
            return False
        # A misspelling of a folder that exists gets the ordinary error.
        own_name = os.path.basename(os.path.abspath(self._run_dir))
        return not correct_typo(name, [other for other in storage.list_names(parent) if other != own_name])

    def _hide_unfinished_runs(self) -> list[yaml_values.Override]:
        """Return overrides that replace unfinished runs by missing paths, so that no check reads them."""
        overrides = []
        for name, value in self._draft.inputs.items():
            paths = [
                f"{_name_folder(text)}/later" if _name_folder(text) in self.unfinished else text
                for text in paths_of(value)
            ]
            if paths != list(paths_of(value)):
                new_value = paths[0] if isinstance(value, str) else paths
                overrides.append(yaml_values.Override.from_value(f"inputs.{name}", new_value))
        return overrides

    def show_dry_run(self, placement: PlacementOptions, hardware: str, output: Output) -> None:
        """Check the command without its later inputs, and print the estimates.

        Raises:
            ConfigError: a flag, a config, the layout or the batch script's header is wrong.
            InputError: another input does not exist.
        """
        later = [*self.missing, *self.unfinished]
        given = [*self._overrides, *self._hide_unfinished_runs()]
        overrides = with_budget_hardware(self._recipe, given, placement, hardware)
        recipe = with_placed_hardware(load_for_estimate(self._recipe, overrides), placement)
        _check_other_inputs(self._draft, later)
        recipe, fitted = fit_recipe(recipe, self._recipe, self._run_dir, hardware, overrides)
        check = check_batch_script(recipe, self._run_dir, placement)
        estimates = estimate_jobs(recipe, hardware)
        output.show(
            plain_estimates(estimates), lambda: print_estimates(estimates), quiet_estimates(estimates)
        )
        check_estimates(estimates | fitted)
        check.raise_refusals()
        for folder in later:
            state = "does not exist yet" if folder in self.missing else "is not complete yet"
            print_warning(
                f"warning: {folder} {state}, so this dry run has checked everything but that input. "
                "The command fails unless an earlier job has completed a run in that folder"
            )


def _name_folder(text: str) -> str:
    """Return the folder of an input such as ``RUN``, ``RUN:job.port``, ``RUN@STEP`` or ``RUN#first=9``.

    >>> _name_folder("runs/web:tokenize.tokens"), _name_folder("runs/a@20"), _name_folder("runs/a/")
    ('runs/web', 'runs/a', 'runs/a')
    """
    return re.sub(r"[:@#][^/]*$", "", text).rstrip("/")


def _is_unfinished_run(folder: str) -> bool:
    if not os.path.isdir(folder) or not is_run(folder):
        return False
    return not all(has_manifest(job.url) for job in folders_of(folder).values())


def _check_other_inputs(draft: RecipeDraft, later: Sequence[str]) -> None:
    """Raise an error if a job reads an input that is not given, or one that is missing and not ``later``."""
    finder = InputFinder(True, draft.place, fixes=describe_inputs(draft))
    ports = {str(source): port for job in draft.jobs for port, source in draft.inputs_of(job).items()}
    for name, value in draft.inputs.items():
        port = ports.get(name)
        if value is None and port and port not in _INPUTS_FROM_RUNS:
            finder.urls(name, value)
        for text in paths_of(value):
            folder = _name_folder(text)
            if not port or folder in later or os.path.lexists(folder):
                continue
            if port == "items" and is_bare_name(text):
                check_names([text], name, draft.place)
            elif port in NAMED_INPUTS:
                finder.urls(name, path_or_hub(text, where=str(draft.place.at("inputs", name))))
            else:
                finder.urls(name, text)
