"""``tokenmill map``: run a shell command for each of many items, like GNU parallel.

The items become the shards of a run with one job, so a map can use a cluster and resumes where it stopped.
This module parses the command line, including parallel's ``:::`` lists, and prints the outputs and failures.
The run itself is made by ``api.mapping``.
"""

import codecs
import itertools
import os
import shlex
import sys
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Any

import typer

from tokenmill.api.command_checks import build_check, print_findings
from tokenmill.api.driving import KeepOption, NewInputsOption, RunMode
from tokenmill.api.flags import print_note
from tokenmill.api.map_changes import ChangeOptions
from tokenmill.api.mapping import JOB, MapOptions, MapRun, load_map, read_outcomes, start_map
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import (
    ControllerOption,
    DetachOption,
    Output,
    SetOption,
    output_of_function,
    print_warning,
    stdout_to_stderr,
)
from tokenmill.api.placement import PlacementOptions, make_executor, site_of
from tokenmill.base.environment import variables
from tokenmill.base.system import count_cores
from tokenmill.cli.command import TokenmillCommand, command, refuse_usage
from tokenmill.cli.parsing.words import CommandLine, find_other_names, suggest
from tokenmill.cli.run import serve_torchrun_rank
from tokenmill.cli.smoke_options import CommandSmokeOptions
from tokenmill.errors import ItemError, JobError, MapError
from tokenmill.mapping.command import CommandResult, ShellCommand
from tokenmill.mapping.command_context import build_command, find_edited_scripts, name_parts
from tokenmill.mapping.item_lists import SEPARATORS, read_lists
from tokenmill.mapping.placeholders import parse_command
from tokenmill.mapping.versions import SHORT_DIGITS
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.run_folder.secrets import secret_values

_MAX_SHOWN_FAILURES = 20
_OPTIONS_OF_PARALLEL = {
    "-N": "Each command gets one item. For sbatch's -N, write --nodes.",
    "-q": "Write --quiet for less output, or --qos for sbatch's -q. For parallel's -q, quote the command.",
    "--colsep": "There is no --colsep: an item is a whole line. Split it in the command, "
    """as in `tokenmill map 'echo "$(cut -f2 <<< {})"' :::: FILE`.""",
}
"""Advice for options of GNU parallel that this command lacks or that mean something else here."""


@dataclass(frozen=True, kw_only=True)
class _Options(CommandSmokeOptions):
    arg_file: Annotated[
        list[str] | None,
        typer.Option(
            "--arg-file", "-a", metavar="FILE", help="Read one item from each line of FILE. Use - for stdin."
        ),
    ] = None
    null: Annotated[
        bool,
        typer.Option("--null", "-0", help="Items are separated by NUL, as in the output of find -print0."),
    ] = False
    run_dir: Annotated[
        str,
        typer.Option(
            "--run-dir",
            metavar="DIR",
            help="The run's folder. By default, each command gets its own in runs/.",
        ),
    ] = ""
    batch_size: Annotated[
        int | None,
        typer.Option("--batch-size", metavar="N", min=1, help="Number of items that a task takes at a time."),
    ] = None
    code_version: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Reuse the command's results until NAME changes, even if its scripts are edited.",
        ),
    ] = ""
    keep_old_inputs: KeepOption = False
    use_new_inputs: NewInputsOption = False
    overrides: SetOption = None
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the commands and the plan, and stop.")] = (
        False
    )
    detach: DetachOption = False
    controller: ControllerOption = "process"


@dataclass(frozen=True, kw_only=True)
class _Resources:
    ntasks: Annotated[
        str,
        typer.Option("--ntasks", "--jobs", "-j", metavar="N", help="Run at most this many commands at once."),
    ] = ""
    nodes: Annotated[
        str,
        typer.Option("--nodes", metavar="N", help="Use this many nodes. Each command runs on a single node."),
    ] = ""
    ntasks_per_node: Annotated[
        str, typer.Option(metavar="N", help="Run this many commands at once on each node.")
    ] = ""
    gpus_per_node: Annotated[str, typer.Option(metavar="N", help="GPUs on each node.")] = ""
    cpus_per_task: Annotated[str, typer.Option(metavar="N", help="Cores of each command.")] = ""
    gpus_per_task: Annotated[str, typer.Option(metavar="N", help="GPUs of each command.")] = ""
    mem: Annotated[
        str, typer.Option(metavar="SIZE", help="Memory of each command, or with --nodes of each node.")
    ] = ""
    time: Annotated[str, typer.Option(metavar="HH:MM:SS", help="Time limit of each submission to SLURM.")] = (
        ""
    )
    signal: Annotated[
        str,
        typer.Option(
            "--signal",
            metavar="SIG[@SECONDS]",
            help="Send this signal as a warning before the time limit, such as USR1@120.",
        ),
    ] = ""


class _MapCommand(TokenmillCommand):
    """A command that understands GNU parallel's ``:::`` syntax for lists of items."""

    def read_line(self, ctx: Any, args: list[str]) -> CommandLine:
        """Treat all arguments after ``:::`` as items, and reject ambiguous command lines."""
        # Split the arguments at the first "--", ":::" or "::::".
        split_at = next((index for index, word in enumerate(args) if word in ("--", *SEPARATORS)), len(args))
        head = args[:split_at]
        tail = args[split_at:]
        positionals: list[str] = []  # the positional arguments in the head

        def inspect_word(words: list[str]) -> bool:
            word = words[0]
            if word.startswith("-"):
                self._check_option(ctx, word, positionals)
            else:
                positionals.append(word)
            return False

        # Parse the head only so that `inspect_word` collects its positional arguments and checks its options.
        CommandLine(self.full_name, self.get_params(ctx), head, inspect_word)

        # Further positional arguments are items, unless they look like parts of an unquoted command.
        has_lists = bool(tail) and tail[0] != "--"
        if len(positionals) > 1:
            has_stray_placeholder = "{}" in positionals[1:] and "{" not in positionals[0]
            if has_lists or has_stray_placeholder:
                refuse_usage(
                    ctx, "The command must be one argument, as in `tokenmill map 'wc -l {}' ::: a b`."
                )
        if not has_lists:
            return super().read_line(ctx, args)

        if not positionals and len(head) > 1 and not head[-1].startswith("-"):
            refuse_usage(ctx, f"The command is missing, since {head[-2]} takes the next word as its value.")
        if not positionals:
            refuse_usage(ctx, f"The command is missing. {suggest(['map', 'bash -c {}', *args])}")

        # An option after ":::" would silently become an item.
        option_names = {name for parameter in self.get_params(ctx) for name in parameter.opts}
        option_names |= find_other_names(self.full_name, self.params).keys()
        for word in tail:
            name = word.partition("=")[0].replace("_", "-").rstrip("123456789")  # -j4 counts as -j
            if word.startswith("-") and name in option_names:
                refuse_usage(ctx, f"Options go before {tail[0]}. If {word} is an item, write `-- {tail[0]}`.")
        return super().read_line(ctx, [*head, "--", *tail])

    def _check_option(self, ctx: Any, word: str, positionals: Sequence[str]) -> None:
        """Reject an option that may be meant for the user's command or for GNU parallel.

        The usual advice to drop an unknown option would be dangerous here: without -k, gzip removes its
        inputs.
        """
        name = word.partition("=")[0]
        is_unknown = CommandLine(self.full_name, self.get_params(ctx), [word]).has_unknown_options()
        # After a one-word command, as in `gzip -k`, a short option may well belong to that command.
        is_ambiguous = len(positionals) == 1 and " " not in positionals[0] and word[1:2].isalnum()
        if positionals and (is_unknown or is_ambiguous):
            example = shlex.quote(f"{positionals[0]} {name} ...")
            refuse_usage(
                ctx,
                f"If {name} belongs to your command, put the whole command in quotes: {example}. "
                "If it is for tokenmill, put it before the command.",
            )
        if advice := _OPTIONS_OF_PARALLEL.get(name) or _OPTIONS_OF_PARALLEL.get(name[:2]):
            refuse_usage(ctx, advice)


def map_command(
    shell_command: Annotated[str, typer.Argument(metavar="COMMAND", help="A command for bash, in quotes.")],
    items: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[ITEMS]...",
            help="The items, or lists of items after ::: and ::::. The default is the lines of stdin.",
        ),
    ] = None,
    *,
    options: _Options,
    resources: _Resources,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Run a shell command for each item, and then print the outputs in order.

    As in GNU parallel, `{}` is the item, `{.}` the item without its extension, `{/}` its file name, `{//}`
    its folder, `{/.}` its file name without extension, and `{#}` its number. With several lists, the command
    runs for all combinations, and `{1}` and `{2}` are the items of each list. A command without a placeholder
    gets the item as its last argument.

    Repeating a map runs only the items that are neither finished nor running, or whose file has changed.
    --json prints a summary in place of the outputs.
    """
    options.begin_smoke_test()
    lists = read_lists(items or (), options.arg_file or (), is_null=options.null, note=print_note)
    template = parse_command(shell_command, len(lists))
    rows = list(itertools.product(*lists))
    # Add the item's number only if the command uses it. Without it, an item keeps its result when it moves.
    if any(placeholder.index < 0 for placeholder in template.placeholders.values()):
        rows = [(*row, str(number)) for number, row in enumerate(rows, 1)]
    template.check(rows)
    exceeds_cores = resources.ntasks.isdecimal() and int(resources.ntasks) > count_cores()
    if exceeds_cores and placement.executor_name == "processes" and not placement.workers:
        # Like GNU parallel, allow more commands than cores, since commands such as downloads mostly wait.
        placement = replace(placement, workers=int(resources.ntasks))
    site = site_of(make_executor(placement, only_look=True))
    function = build_command(template, [*site.variables, *site.secrets])
    if not options.smoke_test:  # a smoke test makes this check itself, for its report
        check = build_check(placement, is_real_run=not options.dry_run)
        check.check_shell_code(template.script)
        print_findings(check, is_quiet=output.quiet)
    map_options = _read_options(shell_command, function, options, resources, len(rows))
    if options.code_version:  # do not track the scripts, or editing one would fail the items
        other_words = tuple(word for word in function.other_words if word not in function.scripts)
        function = replace(function, scripts={}, other_words=other_words)
    _announce_stored(shell_command, function)
    map_run = load_map(function, rows, options.run_dir, placement, map_options)
    if options.smoke_test:
        from tokenmill.api.smoke_commands import CommandTest  # deferred: other runs need not import it

        CommandTest(placement, notify_options, output, options.smoke_seconds).test_map(map_run, function)
        return
    run_mode = RunMode(dry_run=options.dry_run, detach=options.detach, controller=options.controller)
    if not run_mode.dry_run:
        _run(map_run, function, run_mode, placement, notify_options, output)
        return
    with stdout_to_stderr():
        start_map(
            map_run,
            run_mode,
            placement,
            notify_options,
            output_of_function(quiet=output.quiet or output.json),
        )
    if output.json:
        output.show({"run": map_run.run_dir, "commands": list(map(template.show, rows))}, lambda: None)
    else:
        _write(os.fsencode(f"{template.show(row)}\n") for row in rows)


def _read_options(
    shell_command: str, function: ShellCommand, options: _Options, resources: _Resources, num_items: int
) -> MapOptions:
    flags = [TypedFlag(key.replace("_", "-"), (value,)) for key, value in asdict(resources).items() if value]
    if resources.nodes.isdecimal() and int(resources.nodes) > num_items:
        print_note(
            "each command of a map runs on one node. For one script on several nodes: "
            f"tokenmill submit --nodes {resources.nodes} -- COMMAND"
        )
    return MapOptions(
        label=shell_command,
        batch_size=options.batch_size,
        flags=flags,
        overrides=options.overrides or (),
        version=options.code_version,
        version_option="--code-version {}",
        parts=name_parts(function),
        changes=ChangeOptions(
            keeps_old=options.keep_old_inputs,
            uses_new=options.use_new_inputs,
            keep_option="--keep-old-inputs",
            new_option="--use-new-inputs",
        ),
    )


def _announce_stored(text: str, function: ShellCommand) -> None:
    """Tell the user which environment values the run will store.

    All stored variables are named, since not every secret can be recognised by its name.
    """
    if function.variables:
        print_note("the run stores the value of " + ", ".join(f"${name}" for name in function.variables))
    for name, value in variables().items():
        if any(secret in text for secret in secret_values({name: value})):
            print_warning(
                f"warning: the run stores the command, which holds the secret of ${name}. "
                f"To keep it out, write ${name} and put the command in single quotes"
            )


def _run(
    map_run: MapRun,
    function: ShellCommand,
    run_mode: RunMode,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Run the map, print the outputs of the finished items, and raise if any item has no result."""
    serve_torchrun_rank(placement, map_run.run_dir)
    progress_only = replace(output_of_function(quiet=True), quiet=output.quiet or output.json)
    error = None
    try:
        with stdout_to_stderr():
            start_map(map_run, run_mode, placement, notify_options, progress_only)
    except JobError as raised:
        error = raised
    if not error and (run_mode.detach or run_mode.controller != "process"):
        hint = "once the run is complete, the same map without --detach prints the outputs"
        output.show({"run": map_run.run_dir}, lambda: print_note(hint), map_run.run_dir)
        return
    item_errors = _print_outputs(map_run, output)
    _print_failures(map_run, item_errors, output)
    if item_errors and all(item_error.has_run for item_error in item_errors):
        fix = f"repeat the map to run only these; see: tokenmill logs {shlex.quote(map_run.run_dir)} --failed"
        if edited := find_edited_scripts(function):
            fix = (
                f"{edited[0]!r} has changed, so the same map would now run ALL items. To run only these, "
                f"undo the edit or add --code-version {map_run.config.function_digest[:SHORT_DIGITS]}"
            )
        raise MapError(f"{len(item_errors):,} of {len(map_run.items):,} commands failed", fix=fix)
    if error or item_errors:
        raise error or item_errors[0]


def _print_outputs(map_run: MapRun, output: Output) -> list[ItemError]:
    """Print the outputs of the finished items, and return the errors of the other items."""
    item_errors = []
    num_with_stderr = 0
    for outcome in read_outcomes(map_run):
        if isinstance(outcome, ItemError):
            item_errors.append(outcome)
            continue
        result = CommandResult(*outcome)
        if result.has_stderr:
            num_with_stderr += 1
        if not output.json:
            _write(result.read_stdout(map_run.run_dir))
    if num_with_stderr and not output.quiet:
        print_note(
            f"{num_with_stderr:,} of the successful commands wrote to stderr: "
            f"tokenmill logs {shlex.quote(map_run.run_dir)} {JOB}"
        )
    return item_errors


def _print_failures(map_run: MapRun, item_errors: Sequence[ItemError], output: Output) -> None:
    failures = [
        {"index": error.index, "error": error.what, "output": error.traceback} for error in item_errors
    ]
    output.show({"run": map_run.run_dir, "items": len(map_run.items), "failures": failures}, lambda: None)
    failed = [error for error in item_errors if error.has_run]
    for error in failed[:_MAX_SHOWN_FAILURES]:
        print_warning("\n  ".join([f"item {error.index}: {error.what}", *error.traceback.splitlines()]))


def _write(blocks: Iterable[bytes]) -> None:
    """Write command output to stdout: unchanged to a pipe or file, and filtered to a terminal.

    The text stream of a terminal removes control characters.
    """
    if sys.stdout.isatty():
        sys.stdout.writelines(codecs.iterdecode(blocks, "utf-8", "replace"))
    else:
        sys.stdout.buffer.writelines(blocks)
    sys.stdout.flush()


command(map_command, name="map", command_class=_MapCommand)
