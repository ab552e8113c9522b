"""Run a user's own command as a job, for ``tokenmill submit -- COMMAND``.

The command is wrapped in a generated recipe with one gang job, and then runs like any other recipe.
Submitting the same command again continues that run. ``on_restart`` holds arguments that are appended to the
command when it is restarted, so that a script can resume from its own checkpoint.
"""

import hashlib
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import yaml

from tokenmill import storage
from tokenmill.api.command_checks import build_check, print_findings
from tokenmill.api.driving import RecipeRun, RunMode, start_run
from tokenmill.api.flags import print_note, resolve_flags
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.api.saved_command import SavedCommand
from tokenmill.api.script_changes import JOB, RerunOptions, choose_repetition
from tokenmill.api.script_variables import record_variables
from tokenmill.config import yaml_values
from tokenmill.config.typos import correct_typo
from tokenmill.config.values import build, plain
from tokenmill.errors import ConfigError
from tokenmill.mapping import script
from tokenmill.mapping.launchers import check_launcher, find_launcher
from tokenmill.mapping.restarts import check_takes_arguments, fill_arguments, find_checkpoint
from tokenmill.mapping.script import ScriptConfig
from tokenmill.mapping.script_data import digest_named_data, record_digests
from tokenmill.mapping.stopping import MAX_RESTARTS
from tokenmill.recipes.flags.standard import RESOURCE_OPTIONS, find_standard_name
from tokenmill.recipes.flags.typed import ImpliedFlag, TypedFlag
from tokenmill.recipes.loading import recipe_of_values
from tokenmill.recipes.references import escape_references
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.jobs.ports import entry_name
from tokenmill.run_folder.reading import folders_of

_MEMORY_BYTES_PER_GPU = 16 << 30  # the usual default for a job is less than torch and CUDA need
_EXECUTORS_WITHOUT_RANKS = ("local", "processes", "torchrun")
"""Executors whose tasks get no SLURM or MPI variables from which a script could read its rank."""


def load_script(
    command: Sequence[str] | ScriptConfig,
    run_dir: str,
    placement: PlacementOptions,
    flags: Sequence[TypedFlag],
    overrides: Sequence[str] = (),
    *,
    repeat: RerunOptions | None = None,
    drops_on_restart: bool = False,
) -> RecipeRun:
    """Build the run for a command. If ``run_dir`` is empty, the folder is named after the command.

    A command that has finished becomes a new job if its code or a config has changed, or if ``repeat`` says
    so. An unchanged, unfinished command keeps its job's ``on_restart``, unless ``drops_on_restart`` is set.

    Raises:
        ConfigError: the command or a flag is invalid, or the folder holds another kind of run.
    """
    config = command if isinstance(command, ScriptConfig) else ScriptConfig(command=tuple(command))
    build_check(placement, is_real_run=True).check_submitted(config.command)  # `start_script` prints findings
    run_dir = run_dir or name_run(config.command)
    repeat = repeat or RerunOptions()
    config = replace(config, repetition=choose_repetition(config, run_dir, placement, repeat))
    config = _follow_last_job(config, run_dir, again=repeat.again, drops_on_restart=drops_on_restart)
    job = {
        "entry": entry_name(script.run),
        "layout": "gang",
        "config": escape_references(plain(config)),
        "resources": {"tasks": 1, "max_lost": MAX_RESTARTS + 1},
    }
    text = yaml.safe_dump({"name": JOB, "jobs": {JOB: job}}, default_style='"')
    parsed = yaml_values.parse_yaml(text, JOB)
    explicit_overrides = yaml_values.parse_overrides(overrides)
    all_flags = _complete_flags(config, flags)
    all_overrides = (
        *resolve_flags(parsed, all_flags, placement, own=(), is_plan=False, later=explicit_overrides),
        *explicit_overrides,
    )
    recipe = recipe_of_values(parsed, all_overrides)
    _check_script(config, recipe.jobs[0].resources, placement)
    file = storage.join(storage.absolute(run_dir), "code", "recipe.yaml")
    return RecipeRun(
        recipe=recipe,
        run_dir=run_dir,
        command=SavedCommand(recipe=file, overrides=all_overrides, working_dir=os.getcwd(), text=text),
        retry_failed=True,
        shows_results=False,
        shows_changes=False,
    )


def start_script(
    run: RecipeRun, mode: RunMode, placement: PlacementOptions, notify_options: NotifyOptions, output: Output
) -> None:
    """Run a command until it has succeeded, or show the plan. Raises JobError if the command fails."""
    check = build_check(placement, is_real_run=not mode.dry_run)
    check.check_submitted(run.recipe.jobs[0].config["command"])
    print_findings(check, is_quiet=output.quiet)
    if mode.dry_run:
        start_run(run, mode, placement, notify_options, output)
        return
    folder = lay_out(run.recipe, storage.absolute(run.run_dir))[JOB].folder
    num_launches = len(folder.launch_order())
    config = build(ScriptConfig, run.recipe.jobs[0].config, JOB)
    is_finished = folder.manifest() is not None
    digests = {} if is_finished else digest_named_data(config.command, config.working_dir, folder.run_url)
    try:
        start_run(run, mode, placement, notify_options, output)
    finally:
        if len(folder.launch_order()) > num_launches:  # the script has got this command's variables
            record_variables(folder)
            record_digests(folder, digests)


def name_run(command: Sequence[str]) -> str:
    """Return the default run folder of a command.

    The name includes a digest of all arguments, so that commands with different arguments can run side by
    side.
    """
    program = next((word for word in command if word.endswith((".py", ".sh"))), command[0])
    name = re.sub(r"[^\w.-]", "_", Path(program).stem)[-40:]
    digest = hashlib.sha256(os.fsencode(shlex.join(command))).hexdigest()
    return f"runs/{name}-{digest[:8]}"


def _follow_last_job(
    config: ScriptConfig, run_dir: str, *, again: bool, drops_on_restart: bool
) -> ScriptConfig:
    """Return the job's config, with options carried over from the run's last job of the same command.

    A finished command keeps its job. An unfinished one keeps the restart options that are not given again,
    since without them the script could start from scratch and overwrite its checkpoint.
    """
    last = folders_of(run_dir)[JOB] if is_run(run_dir) else None
    earlier = build(ScriptConfig, last.job.config, last.url) if last else config
    with_earlier_options = config
    if not (config.on_restart or drops_on_restart):
        with_earlier_options = replace(config, on_restart=earlier.on_restart, checkpoint=earlier.checkpoint)

    # Configs are equal if they have the same command, folder and repetition.
    if last is None or earlier != config:
        if not again:
            _refuse_to_overwrite_checkpoint(with_earlier_options)
        return config
    if last.manifest() is not None:
        return earlier
    if with_earlier_options.on_restart != config.on_restart:
        kept = shlex.quote(shlex.join(earlier.on_restart))
        print_note(f"the run keeps its earlier --on-restart={kept}; to drop it, pass --on-restart ''")
    if config.torchrun_variables is None:
        return replace(with_earlier_options, torchrun_variables=earlier.torchrun_variables)
    return with_earlier_options


def _refuse_to_overwrite_checkpoint(config: ScriptConfig) -> None:
    """Refuse a first start if the script's checkpoint exists and the command would not resume from it.

    A first start does not get the ``on_restart`` arguments.
    """
    path = find_checkpoint(config.checkpoint, config.working_dir) if config.checkpoint else ""
    if not path:
        return
    arguments = fill_arguments(config.on_restart, path)
    if not _has_arguments(config.command, arguments):
        raise ConfigError(
            "the checkpoint already exists, and the first start of this command would not resume from it",
            where=path,
            fix=f"to continue from it, append {shlex.join(arguments)} to the command, "
            "and pass --on-restart and --checkpoint again, since a changed command does not inherit them; "
            "to start from scratch and overwrite it, add --again",
        )


def _has_arguments(command: Sequence[str], arguments: Sequence[str]) -> bool:
    """Return whether a command contains ``arguments`` in sequence. ``--key=value`` equals ``--key value``.

    >>> _has_arguments(["train", "--load=a"], ["--load", "a"]), _has_arguments(["--load-every"], ["--load"])
    (True, False)
    """
    words = [part for word in command for part in word.split("=", 1)]
    wanted = [part for word in arguments for part in word.split("=", 1)]
    return any(words[start : start + len(wanted)] == wanted for start in range(len(words)))


def _check_script(config: ScriptConfig, resources: Resources, placement: PlacementOptions) -> None:
    """Refuse options that cannot work with the command's launcher, its arguments or the executor."""
    check_launcher(config.command, config.working_dir, resources.tasks, resources.tasks_per_node)
    if config.on_restart:
        check_takes_arguments(config.command, config.working_dir)
    if config.torchrun_variables is not False or resources.tasks == 1:
        return
    if make_executor(placement, only_look=True).name in _EXECUTORS_WITHOUT_RANKS:
        raise ConfigError(
            f"without SLURM and torchrun's variables, the {resources.tasks} tasks would have no ranks",
            fix="omit --no-torchrun-variables, or use one task",
        )


def _complete_flags(config: ScriptConfig, flags: Sequence[TypedFlag]) -> list[TypedFlag]:
    """Return ``flags`` with the resource flags added that they imply for a script."""
    given = {_name_flag(flag): flag for flag in flags}
    implied = {}
    gpu_flags = [given[name] for name in ("gpus-per-node", "gpus", "gpus-per-task") if name in given]
    gpus = gpu_flags[0].read_count(at_least=0) if gpu_flags else 0
    num_nodes = given["nodes"].read_count(at_least=1) if "nodes" in given else 1
    if gpus and not given.keys() & {"mem", "mem-per-gpu", "mem-per-cpu"}:
        implied["mem-per-gpu"] = f"{_MEMORY_BYTES_PER_GPU >> 20}M"
    # Find the number of tasks per node. It stays 0 if GPUs are requested and nothing fixes that number.
    tasks_per_node = 0
    if "ntasks-per-node" in given:
        tasks_per_node = given["ntasks-per-node"].read_count(at_least=1)
    elif "ntasks" in given:
        tasks_per_node = max(1, given["ntasks"].read_count(at_least=1) // num_nodes)
    elif find_launcher(config.command, config.working_dir) or not gpus or "gpus-per-task" in given:
        tasks_per_node = 1  # as with sbatch
        if "nodes" in given and len(gpu_flags) < 2:
            implied["ntasks-per-node"] = "1"
    if gpus and tasks_per_node and "gpus-per-task" not in given:  # the tasks divide the GPUs of their node
        gpus_per_node = gpus if "gpus-per-node" in given else gpus // num_nodes
        implied["gpus-per-task"] = str(max(1, gpus_per_node // tasks_per_node))
    return [*flags, *(ImpliedFlag(name, (value,)) for name, value in implied.items())]


def _name_flag(flag: TypedFlag) -> str:
    """Return the standard name of an sbatch resource flag. Raises ConfigError for any other flag."""
    known = sorted(RESOURCE_OPTIONS.keys() - {"job"})
    name = find_standard_name(flag.name.replace("_", "-"))
    if name in known:
        return name
    fix = "put your script's options after --, and other sbatch flags under `flags` in the site's file"
    if flag.name in ("array", "a"):
        fix = "the command `map` runs a job array, with one command for each item; see tokenmill map --help"
    elif flag.name.replace("_", "-") == "nproc-per-node":
        fix = "--gpus-per-node N starts one process for each GPU; on CPUs, --ntasks-per-node N"
    elif suggestion := correct_typo(flag.name, known):
        fix = f"did you mean --{suggestion}?"
    expected = ", ".join(f"--{name}" for name in known)
    raise ConfigError(f"submit has no option {flag.option}", expected=expected, fix=fix, tag="unknown_flag")
