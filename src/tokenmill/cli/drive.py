"""``tokenmill drive``: run the driver of an existing run, usually inside a controller job.

The driver is the process that submits a run's jobs. A controller is a driver that runs as a SLURM job, and
its batch script runs this command. A controller of the kind ``job`` drives the run until shortly before its
time limit. A ``gate`` submits what it can and exits. Either kind then submits its successor.
"""

import contextlib
import signal
import time
from types import FrameType
from typing import Annotated

import typer

from tokenmill import recipes
from tokenmill.api.driving import DriverArguments, drive_run, leave_run
from tokenmill.api.notifications import NotifyOptions, load_notify_options
from tokenmill.api.options import ControllerOption, Output
from tokenmill.api.placement import (
    PlacementOptions,
    load_placement,
    make_executor,
    redactor_of,
    site_of,
    use_frozen_code,
)
from tokenmill.api.run_secrets import with_secrets
from tokenmill.backends.controllers import check_kind, hand_over, with_standby
from tokenmill.base.environment import variable
from tokenmill.cli.command import RunArgument, command
from tokenmill.errors import IdentityError, TokenmillError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.driver_lock import OutdatedPlanError
from tokenmill.executors.control.polling import DriverScope
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.sites.fabric_settings import warn_of_lost
from tokenmill.executors.waiting.episodes import forget_refusals
from tokenmill.operations.controller_status import record_controller_error
from tokenmill.operations.repeating import use_repeated_modules
from tokenmill.run_folder.files.paths import locate_run_file
from tokenmill.run_folder.reading import driver_of, read_run
from tokenmill.run_folder.secrets.streams import clean_text


@command
def drive(
    run_dir: RunArgument,
    controller: ControllerOption = "process",
    *,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach", help="Submit the controller as a job and return. Failed shards are not retried."
        ),
    ] = False,
    placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Continue a run whose driver, the process that submits its jobs, has ended.

    Controller jobs run this command. You usually want `tokenmill resume`.
    """
    confirm_run(run_dir)
    try:
        with use_repeated_modules(run_dir):
            _drive(
                run_dir,
                controller,
                detach=detach,
                typed_placement=placement,
                notify_options=notify_options,
                output=output,
            )
    except Exception as error:
        # Users rarely read a controller's log, so the error is saved for `tokenmill status`.
        text = str(error) if isinstance(error, TokenmillError) else f"{type(error).__name__}: {error}"
        with contextlib.suppress(TokenmillError, OSError):  # failing storage must not hide the first error
            text = clean_text(redactor_of(run_dir).text(text))
            record_controller_error(run_dir, variable("SLURM_JOB_NAME"), text)
        raise


def _drive(
    run_dir: str,
    controller: ControllerOption,
    *,
    detach: bool,
    typed_placement: PlacementOptions,
    notify_options: NotifyOptions,
    output: Output,
) -> None:
    """Drive a run as a process, a controller job or a gate, and queue a successor if one is needed."""
    use_frozen_code(run_dir, load_placement(run_dir, typed_placement), "drive")
    scope = _watch_for_changes(run_dir, typed_placement)
    placement = load_placement(run_dir, typed_placement)
    run = read_run(run_dir)
    executor = make_executor(placement, run_dir)
    check_kind(controller, executor)
    if detach or controller == "process":  # a user has typed this command
        forget_refusals(run_dir)
        warn_of_lost(run_dir, site_of(executor))
    if detach:
        check_kind("gate", executor)
        leave_run(run_dir, controller, executor, offers_outcome_job=not output.quiet)
        return
    recipe = recipes.recipe_of_run(run["recipe"], locate_run_file(run_dir))
    should_hand_over = False

    def on_time_limit(signum: int, frame: FrameType | None) -> None:
        nonlocal should_hand_over
        should_hand_over = True

    def must_leave() -> bool:
        policy = ExecutorAdapter(executor).limit_policy
        return should_hand_over or (policy is not None and policy.is_in_the_way)

    signal.signal(signal.SIGUSR1, on_time_limit)  # the time limit of this job is near
    recipe = with_secrets(recipe, executor)
    arguments = DriverArguments(
        recipe=recipe, executor=executor, detach=controller == "gate", relay=must_leave, scope=scope
    )
    with with_standby(run_dir, controller, executor, variable("SLURM_JOB_ID")):
        try:
            drive_run(arguments, run_dir, placement, load_notify_options(run_dir, notify_options), output)
        except OutdatedPlanError:
            if controller == "process":
                raise
            # The site and the code may have changed too, and a successor rereads them.
            should_hand_over = True
            executor = make_executor(load_placement(run_dir, typed_placement))
        except IdentityError:
            if controller != "gate" or driver_of(run_dir) is None:
                raise
            # A driver in a terminal holds the run for now, but may lose its login node. So keep the chain of
            # gates going.
            time.sleep(executor.poll_seconds)
        if controller == "gate" or must_leave():
            hand_over(run_dir, controller, executor)


def _watch_for_changes(run_dir: str, typed_placement: PlacementOptions) -> DriverScope:
    """Return a driver scope that becomes outdated once the run's recipe or placement changes."""

    def read_state() -> tuple[object, PlacementOptions]:
        return read_run(run_dir)["recipe"], load_placement(run_dir, typed_placement)

    initial_state = read_state()
    return DriverScope(is_outdated=lambda: read_state() != initial_state)
