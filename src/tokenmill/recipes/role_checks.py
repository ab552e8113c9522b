"""Check and estimate a job by its role, unless its entry declares its own checker or estimator.

A *role*, such as ``pretraining``, says what kind of work an entry does. ``api.estimates`` calls this module
when it plans a run. The checks are imported only for a job that needs them, since the alignment checks import
torch.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError, FixScope, TokenmillError
from tokenmill.executors.planning.estimate import (
    Checker,
    EstimateRequest,
    Findings,
    InputOrigin,
    JobEstimate,
    checker_of,
    estimator_of,
)
from tokenmill.recipes.plausibility import check_plausibility, check_validation_files, has_limits
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.ports import (
    ONLY,
    ROLES,
    EntryRole,
    entry_name,
    ports_of,
    role_of,
    role_of_entry,
)

_IN_PLACE_DIVISOR = 100
"""The ratio of a model's size to the estimated disk use of an import that leaves the weights in place.

Such an import writes only its index, the tokenizer, vectors and the few reordered matrices.
"""
STARTED_WARNING = "the job continues because it has checkpoints; a new job would be refused"
_Entry = Callable[..., None]
_PlausibilityCheck = Callable[[EntryRole, object, EstimateRequest], list[str] | None]


def is_planned(function: _Entry) -> bool:
    """Return whether an entry has a role that plans check, a checker or an estimator."""
    role = role_of(function)
    return bool(role.name in ROLES or has_limits(role) or checker_of(function) or estimator_of(function))


def check_job(
    function: _Entry, config: Any, request: EstimateRequest, trained_configs: Sequence[Any] = ()
) -> Findings:
    """Check a job against its inputs, with the checker of its entry or else that of its role.

    ``trained_configs`` are the configs with which the job has already trained on the same inputs. An
    implausible value that one of them has too gets only a warning.

    Raises:
        ConfigError: the job does not fit its inputs, or the role names a field or an input that is not there.
    """
    options = _options_of(function, config)
    _check_passed_inputs(function, config)
    if not checker_of(function):
        _refuse_unnamed_training(function, options)
    role = role_of(function)
    trained = [_options_of(function, trained_config) for trained_config in trained_configs]
    warnings = _check_unless_trained(check_plausibility, role, options, request, trained)
    findings = _run_checker(function, config, options, request)
    warnings += _check_unless_trained(check_validation_files, role, options, request, trained)
    return dataclasses.replace(findings, warnings=(*warnings, *findings.warnings))


def _check_unless_trained(
    check: _PlausibilityCheck,
    role: EntryRole,
    options: Any,
    request: EstimateRequest,
    trained_options: Sequence[Any],
) -> list[str]:
    """Return the warnings of a check. Its error becomes a warning if trained options get the same error."""

    def is_refused_alike(earlier_options: Any, error: ConfigError) -> bool:
        try:
            check(role, earlier_options, request)
        except ConfigError as earlier_error:
            return (earlier_error.where, earlier_error.got) == (error.where, error.got)
        return False

    try:
        return check(role, options, request) or []
    except ConfigError as error:
        if not any(is_refused_alike(earlier_options, error) for earlier_options in trained_options):
            raise
        return [f"{STARTED_WARNING}: {error.what}"]


def _run_checker(function: _Entry, config: Any, options: Any, request: EstimateRequest) -> Findings:
    if check := checker_of(function):
        try:
            return check(config, request)
        except TokenmillError as error:
            error.scope_fix(FixScope(job=request.job))
            raise
    check = _role_checker(function)
    return check(options, request) if check else Findings()


def estimate_job(function: _Entry, config: Any, request: Callable[[], EstimateRequest]) -> JobEstimate | None:
    """Estimate a job with the estimator of its entry, or else with the estimator of its role.

    Returns None if there is neither. ``request`` lists the job's inputs, so it is called only for a job that
    has an estimator.
    """
    if estimate := estimator_of(function):
        return estimate(config, request())
    if role_of(function).name != "pretraining":
        return None
    from tokenmill.training.planning.checks import as_trainer_config
    from tokenmill.training.planning.estimate import estimate_training

    trainer = as_trainer_config(_options_of(function, config))
    return estimate_training(trainer, request(), key=role_of(function).options_key) if trainer else None


def estimate_pretraining_memory(function: _Entry, config: Any, request: EstimateRequest) -> int:
    """Return the host memory of a rank of a pretraining job, or 0 if it is unknown."""
    from tokenmill.training.planning.checks import as_trainer_config
    from tokenmill.training.planning.host_memory import estimate_host_bytes

    trainer = as_trainer_config(_options_of(function, config))
    return estimate_host_bytes(trainer, request) if trainer else 0


def estimate_import(job: Job, origins: Mapping[str, InputOrigin]) -> JobEstimate | None:
    """Estimate the size of the model that an import job writes. Returns None for other jobs.

    A source with 16-bit weights also takes 16 bits per weight on disk after the import.
    """
    role = role_of_entry(job.entry)
    if role.name != "import":
        return None
    from tokenmill.models.origins import model_at

    model = model_at(origins.get(role.model_from))
    if model is None or model.config is None:
        return None
    num_bytes = model.config.num_parameters * (2 if job.config.get("dtype") == "bfloat16" else 4)
    disk_bytes = 2 * model.config.num_parameters if model.has_16_bit_weights else num_bytes
    if job.config.get("in_place") and model.has_mappable_weights:
        disk_bytes = num_bytes // _IN_PLACE_DIVISOR
    return JobEstimate(tables=(), values={}, model_bytes=num_bytes, disk_bytes=disk_bytes)


def _role_checker(function: _Entry) -> Checker | None:
    role = role_of(function)
    if role.name == "pretraining":
        from tokenmill.training.planning.checks import check_pretraining

        return lambda options, request: check_pretraining(options, request, key=role.options_key)
    if role.name in ("sft", "reference", "dpo", "reinforcement"):
        from tokenmill.alignment.planning.checks import check_alignment

        return check_alignment
    if role.name in ("evaluation", "generation"):
        from tokenmill.models.origins import check_model_inputs

        return check_model_inputs
    if role.name == "import":
        from tokenmill.models.origins import check_import

        return check_import
    return None


def _options_of(function: _Entry, config: Any) -> Any:
    """Return the part of a config that holds the options of the entry's role."""
    name = role_of(function).config_at
    if not name:
        return config
    where = f"config_at in @role of {entry_name(function)}"
    fields = [field.name for field in dataclasses.fields(config)]
    if name not in fields:
        raise unknown("field", name, fields, where)
    options = getattr(config, name)
    if not dataclasses.is_dataclass(options):
        raise ConfigError(
            f"the field {name!r} holds no options",
            where=where,
            expected="a dataclass",
            got=type(options).__name__,
            fix="name the field with the options of the role, or omit config_at",
        )
    return options


def _refuse_unnamed_training(function: _Entry, options: Any) -> None:
    """Reject a pretraining config with a nested ``TrainerConfig`` that ``config_at`` does not name."""
    if role_of(function).name != "pretraining":
        return
    from tokenmill.training.trainer_config import TrainerConfig

    for field in dataclasses.fields(options):
        if isinstance(getattr(options, field.name), TrainerConfig):
            raise ConfigError(
                "@role does not name the field with the training options, so they would not be checked",
                where=f"@role of {entry_name(function)}",
                fix=f'write @role("pretraining", config_at="{field.name}")',
            )


def _check_passed_inputs(function: _Entry, config: Any) -> None:
    """Reject a role whose ``model_from`` or ``tokenizer_from`` names an input that the entry lacks."""
    role = role_of(function)
    declared = ports_of(function, config) if role.model_from or role.tokenizer_from else None
    if declared is None or ONLY in declared.needs:
        return
    inputs = (*declared.needs, *declared.takes)
    for argument, name in (("model_from", role.model_from), ("tokenizer_from", role.tokenizer_from)):
        if name and name not in inputs:
            raise unknown("input", name, inputs, f"{argument} in @role of {entry_name(function)}")
