"""Build the recipe for ``tokenmill repeat``: a run's recorded jobs, with its inputs as found here.

No pass runs again, so neither newer defaults nor this machine's cores change a job. A job that cannot or must
not be computed again is replaced by an input that names its stored result. All later jobs thereby keep their
identities.
"""

import logging
import os
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Any, Literal

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.config.values import Place, build, load_entry, unknown
from tokenmill.errors import ConfigError, InputChangedError, InputError
from tokenmill.executors.references.finder import HOME, InputFinder, check_files
from tokenmill.executors.references.model_digests import is_note
from tokenmill.recipes.building import recipe_of_run
from tokenmill.run_folder.files.paths import has_manifest, is_run, locate_run_file
from tokenmill.run_folder.graph import source_of
from tokenmill.run_folder.jobs.hardware import read_run_hardware
from tokenmill.run_folder.jobs.job import Piece, Recipe, Result
from tokenmill.run_folder.jobs.plan import Plan, load_header
from tokenmill.run_folder.jobs.ports import NAMED_INPUTS, ports_of, role_of_entry
from tokenmill.run_folder.jobs.sweep import recorded_sweep
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.listings import is_large
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.record.fields import STORED_PREFIX
from tokenmill.run_folder.record.stored import read_record
from tokenmill.storage.versions import checksum_of, is_same_version

_TRAININGS = ("pretraining", "sft", "dpo", "reinforcement")
"""The roles whose results are reused only with ``--reuse``, since a repetition exists to check them."""
_log = logging.getLogger("tokenmill.driver")


def load_repetition(
    run_url: str,
    overrides: Sequence[yaml_values.Override],
    reuse: Collection[str],
    write_outside: Collection[str] = (),
    *,
    uses_new_inputs: bool = False,
    keeps_old_inputs: bool = False,
) -> Recipe:
    """Return the recipe that repeats a run. The modules of the run's entries must be importable.

    Args:
        run_url: the run folder, or a copy of it.
        overrides: new paths of the run's inputs.
        reuse: the jobs whose stored results are used instead of computing them again.
        write_outside: the jobs that are repeated although they write outside the run.
        uses_new_inputs: whether an input may differ from the one that the run has read.
        keeps_old_inputs: whether a file with the recorded size and no checksum counts as a copy.

    Raises:
        ConfigError: an override names no input, a job is unknown, or no job is left to compute.
        InputError: an input has changed, or is missing and no stored result can take its place.
    """
    run = read_run(run_url)
    recipe = recipe_of_run(run["recipe"], locate_run_file(run_url))
    # A training job that branched from an earlier folder is repeated from its first step, without that
    # folder.
    recipe = replace(
        recipe, jobs=tuple(replace(job, branched_from="", stop_at_step=0) for job in recipe.jobs)
    )
    moved_inputs = _find_shipped_inputs(recipe, run_url) | _read_new_paths(recipe, overrides)
    recipe = _with_moved_inputs(recipe, moved_inputs)
    # Choose the jobs that are not repeated, and replace them with their stored results.
    folders = folders_of(run_url)
    skip_reasons = _choose_reused(recipe, folders, reuse)
    skip_reasons |= _skip_outside_writers(recipe, folders, skip_reasons, write_outside)
    if len(skip_reasons) == len(recipe.jobs):
        raise ConfigError(
            "no job is left to compute again",
            where=run_url,
            got="; ".join(f"{name}: {reason}" for name, reason in skip_reasons.items()),
            fix="--set inputs.NAME=PATH for an input that has moved, or name fewer jobs in --reuse",
        )
    for name, reason in skip_reasons.items():
        result = ", and its stored result is used" if has_manifest(folders[name].url) else ""
        _log.warning("job %s is not repeated%s: %s", name, result, reason)
    recipe = _with_stored_results(recipe, {name: folders[name] for name in skip_reasons})
    # Check that the files which the remaining configs name exist here.
    for job in recipe.jobs:
        place = Place(locate_run_file(run_url), ("jobs", job.name, "config"))
        _, config_type = load_entry(job.entry)
        check_files(build(config_type, job.config, place), place)
    if not uses_new_inputs:
        _refuse_changed_inputs(recipe, folders, trusts_copies=keeps_old_inputs)
    sweep = recorded_sweep(run)
    if sweep:
        sweep = replace(
            sweep, jobs={name: job for name, job in sweep.jobs.items() if name not in skip_reasons}
        )
    secrets = _select_secrets(recipe.secrets)
    return replace(recipe, budget=None, hardware=read_run_hardware(run_url), sweep=sweep, secrets=secrets)


def _read_new_paths(recipe: Recipe, overrides: Sequence[yaml_values.Override]) -> dict[str, list[str]]:
    """Return the new paths that the overrides give to the recipe's inputs, by input name."""
    new_paths = {}
    for override in overrides:
        name = override.path[-1]
        paths = override.value if isinstance(override.value, list) else [override.value]
        is_input = override.path == ("inputs", name) or (override.path == (name,) and name in recipe.inputs)
        if not is_input or not all(isinstance(path, str) for path in paths):
            raise ConfigError(
                "a repetition can change only the paths of inputs",
                where=override.origin,
                expected="inputs.NAME=PATH",
                fix=f"to change other values, start a new run: tokenmill run RECIPE {override.option}",
            )
        if not recipe.inputs.get(name):
            raise unknown(
                "input", name, [key for key, urls in recipe.inputs.items() if urls], override.origin
            )
        if name.startswith(STORED_PREFIX):
            paths = [f"{path}:{_to_job_port(name)}" if is_run(path) else path for path in paths]
        new_paths[name] = paths
    return new_paths


def _to_job_port(name: str) -> str:
    """Convert the input name ``stored:job:port`` to ``job.port``."""
    return name.removeprefix(STORED_PREFIX).replace(":", ".")


def _suggest_path(name: str) -> str:
    """Return the ``--set`` option with which the user can give an input's new path."""
    placeholder = f"FOLDER:{_to_job_port(name)}" if name.startswith(STORED_PREFIX) else "PATH"
    return f"--set {shlex.quote(f'inputs.{name}={placeholder}')}"


def _missing_input(job: str, name: str, missing: Mapping[str, str]) -> InputError:
    """Return the error for the input ``name``, given the URLs of all missing inputs by their names."""
    if not name.startswith(STORED_PREFIX):
        return InputError(
            f"the input {name!r} does not exist",
            where=f"job {job}",
            got=missing[name],
            fix=_suggest_path(name),
        )
    original_run = missing[name].rpartition(":")[0]
    options = [
        _suggest_path(key)
        for key, url in missing.items()
        if key.startswith(STORED_PREFIX) and url.startswith(f"{original_run}:")
    ]
    fix = f"{' '.join(options)}, where FOLDER is the new path of {original_run}; or repeat that run itself"
    if any(key.startswith(STORED_PREFIX) and key.endswith(":") for key in missing):  # --set needs a port
        fix = f"move the original run back to {original_run}, or repeat the original itself"
    return InputError(
        "this repetition needs the stored results of its original run, but they are missing",
        where=f"job {job}",
        expected=missing[name],
        fix=fix,
    )


def _find_shipped_inputs(recipe: Recipe, run_url: str) -> dict[str, list[str]]:
    """Return the path in this installation of each shipped input whose recorded path is gone."""
    choices = read_record(run_url).choices
    if not choices:
        return {}
    new_paths = {}
    for name, url in choices.shipped_inputs.items():
        installed_path = HOME / "configs" / url.rpartition("/configs/")[2]
        if recipe.inputs.get(name) == (url,) and not os.path.exists(url) and installed_path.exists():
            new_paths[name] = [str(installed_path)]
    return new_paths


def _with_moved_inputs(recipe: Recipe, new_paths: Mapping[str, list[str]]) -> Recipe:
    finder = InputFinder(True, Place("--set"))
    inputs = {name: finder.urls(name, paths) for name, paths in new_paths.items()}
    # A config has the path of each input that it referred to as ${inputs.NAME}.
    moves = {recipe.inputs[name][0]: urls[0] for name, urls in inputs.items()}
    return replace(
        recipe,
        inputs={**recipe.inputs, **inputs},
        results={**recipe.results, **finder.results},
        jobs=tuple(replace(job, config=_replace_paths(job.config, moves)) for job in recipe.jobs),
    )


def _replace_paths(value: Any, moves: Mapping[str, str]) -> Any:
    if isinstance(value, Mapping):
        return {key: _replace_paths(inner, moves) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_replace_paths(inner, moves) for inner in value]
    return moves.get(value, value) if isinstance(value, str) else value


def _is_missing(recipe: Recipe, url: str) -> bool:
    if url in recipe.results:
        return not has_manifest(recipe.results[url].folder)
    try:
        return storage.is_local(url) and not list_input(url)
    except InputError:  # a list of paths that is gone
        return True


def _choose_reused(
    recipe: Recipe, folders: Mapping[str, JobFolder], asked: Collection[str]
) -> dict[str, str]:
    """Return the jobs that are not computed again, each with the reason."""
    complete = [name for name, folder in folders.items() if has_manifest(folder.url)]
    for name in asked:
        if name not in complete:
            raise unknown("finished job", name, complete, "--reuse")
    missing = {name: url for name, urls in recipe.inputs.items() for url in urls if _is_missing(recipe, url)}
    reasons = {}
    for job in recipe.in_order():
        role = role_of_entry(job.entry).name
        lost_input = next((name for name in job.inputs.values() if name in missing), "")
        if job.name in asked:
            reasons[job.name] = "--reuse names it"
        elif role == "size" and job.name in complete:
            reasons[job.name] = "the chosen model size may depend on the speed of the machine"
        elif lost_input and job.name in complete and role not in _TRAININGS:
            reasons[job.name] = (
                f"{missing[lost_input]} does not exist (pass its new path with {_suggest_path(lost_input)})"
            )
        elif lost_input:
            raise _missing_input(job.name, lost_input, missing)
    return reasons


def _skip_outside_writers(
    recipe: Recipe, folders: Mapping[str, JobFolder], reused: Collection[str], allowed: Collection[str]
) -> dict[str, str]:
    """Return the jobs that are not repeated because they write outside the run, each with the reason.

    The jobs in ``allowed`` may write outside the run, and are repeated.
    """
    for name in allowed:
        if name not in folders:
            raise unknown("job", name, list(folders), "--write-outside")
    reasons: dict[str, str] = {}
    # Go backwards through the graph, because a reader that is itself skipped needs no result.
    for job in reversed(recipe.in_order()):
        if job.name in reused or job.name in allowed:
            continue
        function, config_type = load_entry(job.entry)
        place = Place(folders[job.name].url, ("config",))
        declared = ports_of(function, build(config_type, job.config, place))
        if declared is None or not declared.writes_outside:
            continue
        option = f"--write-outside {shlex.quote(job.name)}"
        readers = (other for other in recipe.jobs if other.name not in reasons)
        parents = {reference.partition(".")[0] for reader in readers for reference in reader.inputs.values()}
        if job.name in parents and not has_manifest(folders[job.name].url):
            raise ConfigError(
                "a job that writes outside the run is not repeated, and has no stored result for the jobs "
                "that depend on it",
                where=f"job {job.name}",
                fix=option,
            )
        reasons[job.name] = f"it writes outside the run ({option} allows that)"
    return reasons


def _with_stored_results(recipe: Recipe, reused: Mapping[str, JobFolder]) -> Recipe:
    """Replace the ``reused`` jobs with inputs that name their stored results.

    The inputs that only those jobs read are dropped.
    """
    inputs: dict[str, tuple[str, ...]] = {}
    results = dict(recipe.results)
    jobs = []
    for job in recipe.jobs:
        if job.name in reused:
            continue
        sources = dict(job.inputs)
        for key, reference in job.inputs.items():
            parent, _, port = reference.partition(".")
            if parent in reused:
                folder = reused[parent]
                text = f"{folder.run_url}:{reference}"
                sources[key] = f"{STORED_PREFIX}{parent}:{port}"
                inputs[sources[key]] = (text,)
                results[text] = Result(folder=folder.url, identity=folder.record["identity"], port=port)
            elif reference in recipe.inputs:
                inputs[reference] = recipe.inputs[reference]
        jobs.append(
            replace(job, inputs=sources, after=tuple(name for name in job.after if name not in reused))
        )
    return replace(recipe, inputs=inputs, results=results, jobs=tuple(jobs))


def _refuse_changed_inputs(recipe: Recipe, folders: Mapping[str, JobFolder], *, trusts_copies: bool) -> None:
    """Raise InputChangedError if a local input differs from the one that the run's plans have recorded.

    A file without a checksum that has a new modification time is refused too, unless ``trusts_copies``.
    """
    readers = {name: (job.name, key) for job in recipe.jobs for key, name in job.inputs.items()}
    for name, urls in recipe.inputs.items():
        job, key = readers[name]
        plan = folders[job].at("plan.jsonl")
        source = source_of(recipe, name)
        if source is None or not all(map(storage.is_local, urls)) or not storage.exists(plan):
            continue
        header = load_header(plan)
        planned = Plan(header, ()).list_files(key) if header["files"].get(key) and source.paths else ()
        files = input_files(source, key) if planned else []
        if key in NAMED_INPUTS:  # notes and results come and go in a model's folder
            names = {piece.name for piece in planned} & {file.name for file in files}
            planned = tuple(piece for piece in planned if piece.name in names and not is_note(piece.url))
            files = [file for file in files if file.name in names and not is_note(file.url)]
        state = _compare_files(planned, files)
        if state == "changed":
            raise InputChangedError(
                f"inputs.{name} has changed since the run read it",
                where=f"{', '.join(urls):.200}",
                expected=f"the run's {_describe_files(planned)}",
                got=f"{_describe_files(files)}, and other content",
                fix=f"--set inputs.{name}=EARLIER_FILES; to repeat the jobs on the current files, add "
                "--use-new-inputs",
            )
        if state == "unknown" and not trusts_copies:
            raise InputChangedError(
                f"inputs.{name} was copied or written again since the run read it, and has no checksum",
                where=f"{', '.join(urls):.200}",
                fix="if its content is the same, add --keep-old-inputs; otherwise add --use-new-inputs",
            )


def _describe_files(files: Sequence[Piece] | Sequence[InputFile]) -> str:
    return f"{len(files):,} files with {sum(file.num_bytes for file in files):,} bytes"


def _compare_files(
    planned: Sequence[Piece], files: Sequence[InputFile]
) -> Literal["same", "changed", "unknown"]:
    """Compare an input's files with the planned ones. Names need not agree, since files may have moved."""
    sizes = sorted(piece.num_bytes for piece in planned)
    if sizes != sorted(file.num_bytes for file in files):
        return "changed"
    checksums = sorted(checksum_of(piece.version) for piece in planned)
    if all(checksums) and not is_large(sum(sizes)):
        return "same" if checksums == sorted(storage.sha256_of(file.url) for file in files) else "changed"
    order = attrgetter("num_bytes", "name")
    pairs = zip(sorted(planned, key=order), sorted(files, key=order), strict=True)
    rewritten = {
        file.url: checksum_of(piece.version)
        for piece, file in pairs
        if not is_same_version(piece.version, file.version)
    }
    if any(checksum and checksum != storage.sha256_of(url) for url, checksum in rewritten.items()):
        return "changed"
    return "same" if all(rewritten.values()) else "unknown"


def _select_secrets(files: Mapping[str, str]) -> dict[str, str]:
    """Return the secrets whose files this user can read, and warn about the other secrets."""
    found = {name: path for name, path in files.items() if os.access(os.path.expanduser(path), os.R_OK)}
    for name in sorted(files.keys() - found.keys()):
        _log.warning(
            "the secret %s is not passed on, since %s cannot be read. If a job needs it, set that variable, "
            "or name its file in the site's secrets",
            name,
            files[name],
        )
    return found
