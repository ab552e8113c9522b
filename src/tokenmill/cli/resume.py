"""``tokenmill resume``."""

from tokenmill import recipes, storage
from tokenmill.cli.command import (
    ControllerOption,
    DetachOption,
    Output,
    RunArgument,
    command,
)
from tokenmill.cli.notifications import NotifyOptions, load_notify_options
from tokenmill.cli.placement import PlacementOptions, load_placement, make_executor
from tokenmill.cli.run import (
    DriverArguments,
    ReleaseOption,
    drive_run,
    leave_run,
    releasing,
    serve_torchrun_rank,
    with_secrets,
)
from tokenmill.executors.control.controller import check_kind
from tokenmill.executors.run_state import read_run


@command
def resume(
    run_dir: RunArgument,
    detach: DetachOption = False,
    controller: ControllerOption = "process",
    *,
    release: ReleaseOption = False,
    placement: PlacementOptions,
    telling: NotifyOptions,
    output: Output,
) -> None:
    """Continue a run and retry failed shards, with the executor that it last used."""
    placement = load_placement(run_dir, placement)
    serve_torchrun_rank(placement, run_dir)
    loaded = recipes.recipe_of_run(read_run(run_dir)["recipe"], storage.join(run_dir, "run.json"))
    executor = make_executor(placement, run_dir)
    check_kind(controller, executor)
    loaded = with_secrets(releasing(loaded) if release else loaded, executor)
    detach = detach or controller != "process"
    work = DriverArguments(recipe=loaded, executor=executor, detach=detach, retry_failed=True)
    drive_run(work, run_dir, placement, load_notify_options(run_dir, telling), output)
    if detach:
        leave_run(run_dir, controller, executor)
