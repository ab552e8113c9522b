"""The ``tokenmill submit -- COMMAND`` command, which runs a user's own script as a job with restarts.

``api.submitting`` builds the run. Without a command, ``submit RECIPE`` means ``run RECIPE --detach``.
"""

import codecs
import contextlib
import shlex
import sys
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.driving import KeepOption, NewInputsOption, RecipeRun, RunMode
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import (
    ControllerOption,
    DetachOption,
    Output,
    SetOption,
    output_of_function,
    print_warning,
)
from tokenmill.api.placement import PlacementOptions, uses_sbatch
from tokenmill.api.script_changes import JOB, RerunOptions
from tokenmill.api.submitting import load_script, name_run, start_script
from tokenmill.cli.command import command, print_json_error, refuse_usage
from tokenmill.cli.parsing.words import CommandLine
from tokenmill.cli.recipe_flags import RecipeCommand, current_line
from tokenmill.cli.run import serve_torchrun_rank
from tokenmill.cli.smoke_options import CommandSmokeOptions
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, InputError, JobError, NetworkError, TokenmillError
from tokenmill.mapping.launchers import find_launcher
from tokenmill.mapping.lightning import imports_lightning
from tokenmill.mapping.script import EXIT_CODE_KEY, ScriptConfig
from tokenmill.mapping.script_output import locate_output
from tokenmill.mapping.stopping import MAX_RESTARTS
from tokenmill.recipes.flags.standard import RESOURCE_OPTIONS
from tokenmill.run_folder.files.logs import measure_log, read_log
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.smoke.commands.leftovers import forget_leftovers, refuse_leftovers

_POLL_SECONDS = 0.3
_SWEEP_HINT = (
    "To start a separate run with a different environment variable, put it in the command: "
    "-- env SEED=2 COMMAND"
)


@dataclass(frozen=True, kw_only=True)
class _Options:
    run_dir: Annotated[
        str | None,
        typer.Option(
            "--run-dir",
            metavar="DIR",
            help="The run's folder. By default, each distinct command gets a folder in runs/.",
        ),
    ] = None
    max_restarts: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="N",
            help="On a cluster, restart the script at most N times before the run fails. The default is "
            f"{MAX_RESTARTS}. With this option or --on-restart, a script that fails gets one more try.",
        ),
    ] = None
    on_restart: Annotated[
        list[str] | None,
        typer.Option(
            "--on-restart",
            metavar="ARGS",
            help="Arguments that a restart appends to the command, such as '--resume last'.",
        ),
    ] = None
    checkpoint: Annotated[
        str,
        typer.Option(
            "--checkpoint",
            metavar="PATH",
            help="The script's checkpoint, as a path or a glob. A restart gets the arguments of --on-restart "
            "only if it exists. In those arguments, {checkpoint} is replaced with the newest match.",
        ),
    ] = ""
    torchrun_variables: Annotated[
        bool | None,
        typer.Option(
            "--torchrun-variables/--no-torchrun-variables",
            help="Set RANK and torchrun's other variables. By default they are set, except for a script "
            "that imports Lightning, which reads SLURM's variables.",
            show_default=False,
        ),
    ] = None
    again: Annotated[
        bool, typer.Option("--again", help="Run the command again, even if it has already finished.")
    ] = False
    keep_old_inputs: KeepOption = False
    use_new_inputs: NewInputsOption = False
    overrides: SetOption = None
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the batch script, and stop.")] = False
    detach: DetachOption = False
    controller: ControllerOption = "process"


class _SubmitCommand(RecipeCommand):
    def read_line(self, ctx: Any, args: list[str]) -> CommandLine:
        """Read the flags of sbatch as ``run`` does, and leave all words after ``--`` as they are."""
        separator_index = args.index("--") if "--" in args else len(args)
        submit_line = super().read_line(ctx, args[:separator_index])
        line = ctx.meta["line"]
        if line.arguments or line.output_file:
            word = line.output_file or line.arguments[0]
            refuse_usage(
                ctx, f"{word} is not an option. The command goes after --, as in `submit -- python train.py`."
            )
        return CommandLine(
            self.full_name, self.get_params(ctx), [*submit_line.words(), *args[separator_index:]]
        )

    def format_epilog(self, ctx: Any, formatter: Any) -> None:
        """Add the accepted sbatch flags to the help, since they are not parameters of ``submit``."""
        flags = [f"--{name}" for name in RESOURCE_OPTIONS if name not in ("job", "fill-allocation")]
        formatter.write_paragraph()
        formatter.write_text(f"It also takes these flags of sbatch: {', '.join(flags)}.")


def submit(
    words: Annotated[
        list[str], typer.Argument(metavar="-- COMMAND...", help="Your program and its arguments.")
    ],
    *,
    options: _Options,
    smoke: CommandSmokeOptions,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Run your own script on one or more nodes, with torchrun's variables, and wait until it ends.

    The script runs once for each GPU or task. It starts again after a time limit, a preemption or a lost
    node, so it must resume from its own checkpoint. $TOKENMILL_RESTART_COUNT counts the restarts. The exit
    code is that of the script.

    `tokenmill submit RECIPE`, without a command, means `tokenmill run RECIPE --detach`.
    """
    smoke.begin_smoke_test()
    line = current_line()
    run_dir = line.choose_run_dir(name_run(words), options.run_dir)
    if not (options.dry_run or smoke.smoke_test):
        serve_torchrun_rank(placement, run_dir)

    mode = RunMode.from_options(options)
    overrides = [*_limit_restarts(options.max_restarts), *(options.overrides or ())]
    typed_config = _build_config(words, options)
    # An empty --on-restart removes the arguments that the run has saved.
    drops_on_restart = options.on_restart is not None and not typed_config.on_restart
    run = load_script(
        typed_config,
        run_dir,
        placement,
        line.flags,
        overrides,
        repeat=RerunOptions(
            again=options.again or smoke.smoke_test,  # a test has its own, stricter guard for checkpoints
            keeps_old=options.keep_old_inputs,
            uses_new=options.use_new_inputs,
        ),
        drops_on_restart=drops_on_restart,
    )
    if smoke.smoke_test:
        from tokenmill.api.smoke_commands import CommandTest  # deferred: other runs need not import it

        CommandTest(placement, notify_options, output, smoke.smoke_seconds).test_script(run)
        return
    script = build(ScriptConfig, run.recipe.jobs[0].config, JOB)  # with the options that the run has kept
    if mode.dry_run:
        if not output.quiet:
            _announce_restarts(run, script, placement)
        start_script(run, mode, placement, notify_options, output)
        return

    # Say whether the command starts a new run, continues one, or has nothing to do.
    folder = lay_out(run.recipe, storage.absolute(run_dir))[JOB].folder
    output_file = locate_output(run_dir, JOB)
    if has_manifest(folder.url):
        print_warning(
            "NOTHING RUNS: this command has finished before, and no change that requires a rerun was found. "
            f"Its output is in {output_file}. To run it again, for example after you changed data or a "
            f"file that tokenmill does not track, add --again. {_SWEEP_HINT}"
        )
    elif folder.launch_order():
        print_warning(f"This CONTINUES the run {run_dir} instead of starting a second copy. {_SWEEP_HINT}")
    else:
        if not options.again:
            refuse_leftovers(script)
        forget_leftovers(script)
    if not (output.quiet or has_manifest(folder.url)):
        _announce(run, script, placement, output_file)

    # Run the script. Without --quiet or --json, its output is copied to the terminal.
    try:
        with contextlib.nullcontext() if output.quiet or output.json else _printing_new_output(output_file):
            start_script(run, mode, placement, notify_options, output_of_function(quiet=True))
    except JobError as error:
        if output.json:
            print_json_error(type(error).__name__, error)
        print_warning(f"error: {error}")
        raise typer.Exit(_read_exit_code(folder)) from None
    output.show({"run": run_dir, "output": output_file}, lambda: None, run_dir)


def _limit_restarts(max_restarts: int | None) -> list[str]:
    """Return the overrides for ``--max-restarts``, which also asks for one more try after an error."""
    if max_restarts is None:
        return []
    num_starts = max_restarts + 1  # the first start counts towards `max_lost`, as each restart does
    return [f"jobs.{JOB}.resources+={{max_lost: {num_starts}, max_attempts: {min(2, num_starts)}}}"]


def _build_config(words: Sequence[str], options: _Options) -> ScriptConfig:
    return ScriptConfig(
        command=tuple(words),
        on_restart=_split_arguments(options.on_restart or ()),
        checkpoint=options.checkpoint,
        torchrun_variables=options.torchrun_variables,
    )


def _split_arguments(texts: Sequence[str]) -> tuple[str, ...]:
    """Split the values of ``--on-restart`` into words, as a shell would."""
    words = []
    for text in texts:
        try:
            words += shlex.split(text)
        except ValueError as error:
            fix = "--on-restart '--resume last'"
            raise ConfigError(str(error).lower(), where="--on-restart", got=text, fix=fix) from None
    return tuple(words)


def _announce(run: RecipeRun, script: ScriptConfig, placement: PlacementOptions, file: str) -> None:
    resources = run.recipe.jobs[0].resources
    print_warning(f"run folder: {run.run_dir}; tasks: {resources.tasks}; output: {file}")
    _announce_restarts(run, script, placement)
    if uses_sbatch(placement):
        print_warning(f"To see it in the queue: tokenmill status {shlex.quote(run.run_dir)}")


def _announce_restarts(run: RecipeRun, script: ScriptConfig, placement: PlacementOptions) -> None:
    """Explain how the script will be restarted, before it is queued.

    A script that does not resume would start from scratch, and overwrite its own checkpoint.
    """
    if not uses_sbatch(placement):
        return
    job = run.recipe.jobs[0]
    time_limit = f"its time limit of at most {job.resources.time_seconds / 60:g} min"
    max_restarts = job.resources.max_lost - 1
    if not max_restarts:
        print_warning(f"The script will not be restarted. It fails if it reaches {time_limit}.")
        return
    print_warning(
        f"The script will be RESTARTED after {time_limit}, a preemption or a lost node "
        f"(--max-restarts {max_restarts}). It must save checkpoints, and resume from them by itself."
    )
    arguments = shlex.join(script.on_restart)
    if script.checkpoint:
        print_warning(f"If {script.checkpoint} exists, a restart appends: {arguments}")
    elif script.on_restart:
        print_warning(f"Every restart appends: {arguments}")
        print_warning(
            "If these arguments make the script fail before it has saved a checkpoint, add --checkpoint PATH."
        )
    else:
        print_warning("A restart runs the same command. If resuming needs arguments, add --on-restart ARGS.")
    # Without torchrun's variables or a launcher, Lightning takes its setup from SLURM.
    may_detect_slurm = not (script.torchrun_variables or find_launcher(script.command, script.working_dir))
    if may_detect_slurm and not job.resources.signal and imports_lightning(job):
        print_warning("Lightning saves before a time limit only if it gets SIGUSR1: add --signal USR1@300.")


@contextlib.contextmanager
def _printing_new_output(url: str) -> Iterator[None]:
    """While the block runs, copy to stdout whatever the ranks append to their output file."""
    stdout = sys.stdout  # the driver redirects it
    block_ended = threading.Event()

    def copy(position: int) -> None:
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        is_last_read = False
        while not is_last_read:
            is_last_read = block_ended.wait(_POLL_SECONDS)
            # Each read reopens the file, and only then does NFS show the writes of other nodes.
            with contextlib.suppress(OSError, TokenmillError):  # the driver reports a failing store
                while data := read_log(url, position):
                    position += len(data)
                    print(decoder.decode(data), end="", file=stdout, flush=True)

    try:
        old_bytes = measure_log(url)
    except InputError:  # the script can run although its output file cannot be read
        old_bytes = 0
    thread = threading.Thread(target=copy, args=[old_bytes], daemon=True)
    thread.start()
    wait_seconds = None
    try:
        yield
    except NetworkError:  # the store may be down, and the driver has already waited for it
        wait_seconds = _POLL_SECONDS
        raise
    finally:
        block_ended.set()
        thread.join(wait_seconds)


def _read_exit_code(folder: JobFolder) -> int:
    """Return the script's exit code in its last attempt, or 1 if the run failed in another way."""
    records = folder.shard_history(0)
    last_attempt_records = [record.stored for record in records if record.attempt == records[-1].attempt]
    return next((int(record[EXIT_CODE_KEY]) for record in last_attempt_records if EXIT_CODE_KEY in record), 1)


command(submit, command_class=_SubmitCommand)
