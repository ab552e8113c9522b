"""The ``tokenmill verify`` command, which checks a run's output files against their checksums."""

from typing import Annotated

import typer

from tokenmill.api.options import Output
from tokenmill.api.passes.commands import verify_run
from tokenmill.api.passes.runner import PassOptions, PassPlace
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.command import RunArgument, command
from tokenmill.operations.verify import Damage
from tokenmill.run_folder.reporting import units

_DEFAULT_PASS_OPTIONS = PassOptions()


@command
def verify(
    run_dir: RunArgument,
    job: Annotated[str, typer.Argument(metavar="[JOB]", help="Read only the files of this job.")] = "",
    repair: Annotated[
        bool,
        typer.Option(
            "--repair", help="Mark damaged shards as not done, so that `resume` computes them again."
        ),
    ] = False,
    *,
    placement: PlacementOptions,
    jobs: PassOptions = _DEFAULT_PASS_OPTIONS,
    output: Output,
) -> None:
    """Check the output files of a run against their checksums.

    The exit code is 1 if a file is missing or damaged. That includes the files of a model that the run reads
    in place.
    """
    result = verify_run(PassPlace(run_dir, placement, jobs, output), job, repair=repair)
    if jobs.plan:
        return
    damages = [Damage(**damage) for damage in result["damages"]]
    num_unreadable = sum(damage.is_unreadable for damage in damages)
    damaged_files = []
    for damage in damages:
        location = damage.job if damage.shard is None else f"{damage.job}/{damage.shard}"
        damaged_files.append(f"{location} {damage.file}")
    messages = [f"{line} {damage.problem}" for line, damage in zip(damaged_files, damages, strict=True)]
    messages += result["withdrawn"]
    # The last line sums up the check.
    deleted_note = (
        f"; {result['num_released']} more were deleted to save space" if result["num_released"] else ""
    )
    findings = f"{len(damages) - num_unreadable} damaged"
    if num_unreadable:
        findings += f", {num_unreadable} unreadable"
        messages.append(
            "unreadable files may be intact, so --repair skips them: check permissions and storage. "
            "To have such a file computed again, remove it and run with --repair"
        )
    source_problems = result["source_problems"]
    if source_problems:
        findings += f", {units.counted(len(source_problems), 'model file')} unusable"
        messages += source_problems
        messages.append("restore each file to use the model again; --repair cannot restore it")
    checked = f"{units.counted(result['num_files'], 'file')}, {units.size(result['num_bytes'])}"
    messages.append(f"{checked}, {findings}{deleted_note}")
    output.show(result, lambda: print(*messages, sep="\n"), quiet="\n".join(damaged_files + source_problems))
    if num_unreadable or source_problems or (damages and not repair):
        raise typer.Exit(1)
