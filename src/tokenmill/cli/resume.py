"""``tokenmill resume``."""

from dataclasses import asdict, dataclass
from typing import Annotated

import typer

from tokenmill import recipes, storage
from tokenmill.api.driving import (
    DriverArguments,
    ReleaseOption,
    drive_run,
    leave_run,
    releasing,
    with_secrets,
)
from tokenmill.api.notifications import NotifyOptions, load_notify_options, warn_of_unsaved_targets
from tokenmill.api.placement import PlacementOptions, load_placement, make_executor, use_frozen_code
from tokenmill.api.used_weights import print_commits
from tokenmill.cli.command import (
    ControllerOption,
    DetachOption,
    Output,
    RunArgument,
    command,
)
from tokenmill.cli.run import serve_torchrun_rank
from tokenmill.executors.backends.capabilities import FreezesCode
from tokenmill.executors.control.controller import check_kind
from tokenmill.executors.inputs.downloads import download_models
from tokenmill.executors.run_state import read_run

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class ResumeOptions(PlacementOptions):
    """Options that select the executor, and the code that it runs."""

    update_code: Annotated[
        bool,
        typer.Option(
            "--update-code",
            help="On SLURM, freeze today's code for new tasks; queued and running ones keep what they have.",
        ),
    ] = False


@command
def resume(
    run_dir: RunArgument,
    detach: DetachOption = False,
    controller: ControllerOption = "process",
    *,
    release: ReleaseOption = False,
    placement: ResumeOptions,
    telling: NotifyOptions,
    output: Output,
) -> None:
    """Continue a run and retry failed shards, with the executor and the frozen code that it last used."""
    given = asdict(placement)
    update_code = given.pop("update_code", False)  # it is not saved for later commands
    chosen = load_placement(run_dir, PlacementOptions(**given))
    if not update_code:
        use_frozen_code(run_dir, chosen, "resume")
    serve_torchrun_rank(chosen, run_dir)
    loaded = recipes.recipe_of_run(read_run(run_dir)["recipe"], storage.join(run_dir, "run.json"))
    executor = make_executor(chosen, run_dir)
    if isinstance(executor, FreezesCode):
        executor.code.keeps_snapshot = not update_code
    check_kind(controller, executor)
    loaded = with_secrets(releasing(loaded) if release else loaded, executor)
    print_commits(loaded, run_dir, output)
    download_models(loaded, run_dir)
    detach = detach or controller != "process"
    if detach:
        warn_of_unsaved_targets(telling)
    work = DriverArguments(recipe=loaded, executor=executor, detach=detach, retry_failed=True)
    drive_run(work, run_dir, chosen, load_notify_options(run_dir, telling), output)
    if detach:
        leave_run(run_dir, controller, executor)
