"""The public function ``tokenmill.resume``, which does what the command of the same name does."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.api.arguments import (
    Overrides,
    PathLike,
    build_options,
    build_overrides,
    called_from_python,
    path_text,
)
from tokenmill.api.driving import RunMode, start_run
from tokenmill.api.flags import resolve_flags
from tokenmill.api.notifications import NotifyOptions, load_notify_options
from tokenmill.api.options import output_of_function
from tokenmill.api.output_keyword import (
    check_requested_file,
    is_detached,
    take_output_request,
    write_documents,
)
from tokenmill.api.placement import load_placement
from tokenmill.api.plan_view import RunPlan
from tokenmill.api.resuming.edited_recipe import read_edited_recipe
from tokenmill.api.resuming.loading import (
    ResumeRequest,
    load_resumed_run,
    refuse_older_code,
    select_flags,
    translate_resume_flags,
)
from tokenmill.api.running import RunKeywords, build_placement
from tokenmill.api.runs import Run
from tokenmill.api.script_variables import check_resumed_variables
from tokenmill.config.values import check_range
from tokenmill.config.yaml_values import Override, Values
from tokenmill.executors.control.trust import confirm_remote_modules, confirm_run
from tokenmill.operations.repeating import use_repeated_modules
from tokenmill.recipes.flags.typed import read_keyword_flags
from tokenmill.run_folder.output_request import OutputRequest, read_output_request
from tokenmill.storage.names import PICKLES

_WHERE = "tokenmill.resume"


def resume(
    run_dir: PathLike,
    overrides: Overrides | None = None,
    *,
    recipe: PathLike | None = None,
    from_step: int | None = None,
    update_code: bool = False,
    quiet: bool = False,
    **options: Any,
) -> Run | RunPlan:
    """Continue a run, as ``tokenmill resume`` does. The run keeps the values and the executor that it had.

    A training job continues from its newest checkpoint, with the changes from the next step on.

    Args:
        run_dir: the folder of the run, or a ``Run``.
        overrides: values by their dotted keys, as for ``run``.
        recipe: an edited copy of the run's recipe file, whose edits are applied.
        from_step: the step of an earlier checkpoint to continue from.
        update_code: on SLURM, replace the run's frozen code with the current code.
        quiet: show neither progress nor results.
        options: the flags of the command and of the recipe, such as ``lr=1e-4``. With
            ``executor="dry-run"`` or ``smoke_test=True``, the run stays as it is, and the result is its plan.
            Without ``output``, the file that the run was last asked for is written.

    Raises:
        ConfigError: a change is invalid, or a training job cannot continue with it.
        InputError: the folder is not a run, or an input is missing.
        JobError: a job has failed.
    """
    folder = path_text(run_dir, "run_dir")
    check_range({} if from_step is None else {"from_step": from_step}, at_least=1)
    options, output_request = take_output_request(options)
    mode = build_options(RunMode, options, _WHERE)
    own_keywords = {*RunKeywords.__annotations__, "dry_run"}
    typed_flags = read_keyword_flags({name: options[name] for name in options if name not in own_keywords})
    with called_from_python(_WHERE, trust_run=options.get("trust_run", False)):
        confirm_run(folder)
        placement = load_placement(folder, build_placement(options, _WHERE))
        if not (update_code or mode.dry_run):
            refuse_older_code(folder, placement, _WHERE, "pass update_code=True")
        flags, resumption = select_flags(folder, typed_flags, from_step)
        request = ResumeRequest(
            run_dir=folder,
            overrides=build_overrides(overrides),
            edited=None if recipe is None else read_edited_recipe(folder, path_text(recipe, "recipe")),
            resumption=resumption,
            release=mode.release,
            update_code=update_code,
        )

        def resolve(values: Values, later: Sequence[str]) -> list[Override]:
            own_flags = [f"--{name.replace('_', '-')}" for name in own_keywords]
            return resolve_flags(values, flags, placement, own=own_flags, is_plan=mode.dry_run, later=later)

        flag_overrides = translate_resume_flags(request, flags, placement, resolve)
        if not mode.dry_run and storage.list_names(storage.join(folder, PICKLES)):
            confirm_remote_modules(folder, ["its pickles"])
        with use_repeated_modules(folder):
            if not mode.dry_run:
                check_resumed_variables(folder, accepts_changes=mode.keep_old_inputs or mode.use_new_inputs)
            run = load_resumed_run(replace(request, overrides=[*flag_overrides, *request.overrides]))
            notify_options = load_notify_options(folder, build_options(NotifyOptions, options, _WHERE))
            output_request = output_request or _find_earlier_request(folder, mode)
            run = replace(run, output_request=output_request)
            check_requested_file(run, mode)
            output = output_of_function(quiet=quiet)
            plan = start_run(run, mode, placement, notify_options, output)
        if output_request and not mode.dry_run:
            write_documents(folder, output_request.path, output, keeps_columns=output_request.keeps_columns)
    return plan or Run(folder, is_pinned=True)


def _find_earlier_request(run_dir: str, mode: RunMode) -> OutputRequest | None:
    """Return the run's last request for a file, unless the run is detached or is a copy."""
    earlier = read_output_request(run_dir)
    return earlier if earlier and earlier.belongs_to(run_dir) and not is_detached(mode) else None
