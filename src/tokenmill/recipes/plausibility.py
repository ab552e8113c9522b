"""Refuse the options and inputs of a job that are valid in form, but cannot be meant.

Most are slips of typing, such as the learning rate 3e4 for 3e-4. A value that is merely unusual gets a
warning. ``role_checks`` calls this module for every job. The options are read by the names of their fields,
so that a custom entry with a training role is checked too.
"""

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest, InputOrigin
from tokenmill.run_folder.jobs.kinds import TUNING_ROLES
from tokenmill.run_folder.jobs.ports import EntryRole
from tokenmill.run_folder.reporting.units import counted

_TRAINING_ROLES = ("pretraining", *TUNING_ROLES)
_MAX_RATE = 1.0
"""AdamW and Muon move each weight by about the learning rate in a step, and weights are smaller than 1."""
_MAX_SCALED_RATE = 100.0
"""The limit if a custom optimizer or a rule gives the rate another scale. LARS, for one, uses up to 50."""
_MAX_USUAL_RATE = 0.1
_MAX_USUAL_TUNING_RATE = 0.005
"""Ten times the largest rate that is usual with LoRA."""
_MIN_USUAL_RATE = 1e-9
_MIN_PUBLISHED_PARAMETERS = 100_000_000
"""Smaller models are mostly toys, which tolerate larger learning rates."""
_MIN_SERIOUS_STEPS = 1000
"""Shorter runs are mostly trials of a recipe, which may well end during their warm-up."""
_MAX_BATCH_TOKENS = 2**30
"""Some ten times the largest batch of a published training run."""


@dataclass(frozen=True)
class _Limit:
    """The values of an option that are plausible."""

    key: str
    example: str
    min_usual: float = 0.0
    max_usual: float = math.inf
    """Values outside of the usual range get a warning."""
    max_possible: float = math.inf
    """Larger values are refused."""
    is_zero_usual: bool = True
    """Whether 0 turns the option off, or lets the job choose."""


_TRAINING_LIMITS = (
    _Limit("optimizer.weight_decay", "0.1", max_usual=5, max_possible=99),
    _Limit("optimizer.eps", "1e-8", max_usual=0.01, max_possible=1),
    _Limit("optimizer.z_loss", "1e-4", max_usual=0.1, max_possible=1),
    _Limit("optimizer.beta2", "0.95", min_usual=0.5, is_zero_usual=False),
    _Limit("optimizer.max_gradient_norm", "1.0", min_usual=0.001),
    _Limit("mtp_weight", "0.3", max_usual=2),
    _Limit("num_epochs", "3", max_usual=100),
    _Limit("warmup_share", "0.03", max_usual=0.5),
    _Limit("lora.rank", "16", max_usual=2048),
    _Limit("lora.dropout", "0.05", max_usual=0.5),
    _Limit("value_learning_rate", "1e-5", max_usual=_MAX_USUAL_RATE, max_possible=_MAX_RATE),
    _Limit("temperature", "0.7", max_usual=5, max_possible=20),
)
_HELDOUT_SHARE = _Limit("heldout_share", "0.05", max_usual=0.5)
_SAMPLING_TEMPERATURE = _Limit("sampling.temperature", "0.7", max_usual=5, max_possible=20)
_LIMITS_BY_ROLE = {
    **dict.fromkeys(_TRAINING_ROLES, _TRAINING_LIMITS),
    "examples": (_HELDOUT_SHARE,),
    "tokens": (_HELDOUT_SHARE,),
    "generation": (_SAMPLING_TEMPERATURE,),
    "batch_generation": (_SAMPLING_TEMPERATURE,),
    "evaluation": (replace(_SAMPLING_TEMPERATURE, key="writing.sampling.temperature"),),
    "tokenizer": (_Limit("vocab_size", "32768", min_usual=257, max_usual=2**21),),
    "minhash": (_Limit("ngram_words", "5", min_usual=2, max_usual=50),),
}


def has_limits(role: EntryRole) -> bool:
    """Return whether the options of a role have limits of plausibility."""
    return role.name in _LIMITS_BY_ROLE


def check_plausibility(role: EntryRole, options: object, request: EstimateRequest) -> list[str]:
    """Return warnings about a job's unusual options.

    Raises:
        ConfigError: an option cannot be meant.
    """
    prefix = f"jobs.{request.job}.{role.options_key}"
    warnings = []
    for limit in _LIMITS_BY_ROLE.get(role.name, ()):
        warnings += _check_limit(options, limit, prefix)
    if role.name not in _TRAINING_ROLES:
        return warnings
    warnings += _check_learning_rate(role, options, request, prefix)
    if role.name == "pretraining":
        warnings += _describe_long_warmup(options)
        _check_batch(options, prefix)
    return warnings


def check_validation_files(role: EntryRole, options: object, request: EstimateRequest) -> None:
    """Raise ``ConfigError`` if a training's validation files are also its training files."""
    examples = request.origins.get("examples")
    if role.name == "pretraining":
        _check_heldout_shards(options, request)
    elif role.name in TUNING_ROLES and examples:
        _check_heldout_rows(examples)


def _read_option(options: object, key: str) -> object:
    """Return the option with a dotted key, or None if there is none."""
    for name in key.split("."):
        options = getattr(options, name, None)
    return options


def _check_learning_rate(
    role: EntryRole, options: object, request: EstimateRequest, prefix: str
) -> list[str]:
    from tokenmill.models.origins import config_at  # deferred: a data recipe needs no models

    key = "schedule.peak_learning_rate" if role.name == "pretraining" else "learning_rate"
    rate = _read_option(options, key)
    if not isinstance(rate, int | float):
        return []
    kind = _read_option(options, "optimizer.kind")
    rules = getattr(_read_option(options, "optimizer"), "rules", ())
    is_custom = not isinstance(kind, str) or "." in kind
    is_scaled = is_custom or any(0 < rule.learning_rate_factor < 1 for rule in rules)
    max_rate = _MAX_SCALED_RATE if is_scaled else _MAX_RATE
    if rate > max_rate:
        raise ConfigError(
            "the learning rate is so large that the first steps would destroy the model",
            where=f"{prefix}.{key}",
            expected=f"at most {max_rate:g}, and usually from 1e-6 to 1e-2",
            got=f"{rate:,g}",
            fix=f"did you mean --lr {_negate_exponent(rate) or '3e-4'}?",
        )
    max_usual_rate = _MAX_USUAL_RATE
    model = config_at(request.origins.get("checkpoint")) if role.name in TUNING_ROLES else None
    if model and model.num_parameters >= _MIN_PUBLISHED_PARAMETERS and kind != "muon":
        max_usual_rate = _MAX_USUAL_TUNING_RATE
    if rate > max_usual_rate and not is_scaled:
        return [f"the learning rate {rate:g} is far above the usual ones, so the training may well diverge"]
    if rate < _MIN_USUAL_RATE:
        return [f"the learning rate {rate:g} is so small that the weights will hardly change"]
    return []


def _negate_exponent(value: float) -> str:
    """Return a number with a minus sign added to its exponent, or "" if it is too small to have had one.

    >>> _negate_exponent(30_000), _negate_exponent(1.5e4), _negate_exponent(3)
    ('3e-4', '1.5e-4', '')
    """
    mantissa, _, exponent = f"{value:e}".partition("e")
    return f"{float(mantissa):g}e-{int(exponent)}" if int(exponent) >= 2 else ""


def _check_limit(options: object, limit: _Limit, prefix: str) -> list[str]:
    value = _read_option(options, limit.key)
    if not isinstance(value, int | float) or limit.min_usual <= value <= limit.max_usual:
        return []
    if value == 0 and limit.is_zero_usual:
        return []
    if value > limit.max_possible:
        raise ConfigError(
            f"{limit.key} is too large for any model",
            where=f"{prefix}.{limit.key}",
            expected=f"a value such as {limit.example}",
            got=f"{value:,g}",
            fix=f"--set {prefix}.{limit.key}={_negate_exponent(value) or limit.example}",
        )
    return [f"{limit.key} is {value:g}, far from a usual value such as {limit.example}"]


def _describe_long_warmup(options: object) -> list[str]:
    warmup_steps = _read_option(options, "schedule.warmup_steps")
    num_steps = _read_option(options, "num_steps")
    if not (isinstance(warmup_steps, int) and isinstance(num_steps, int)):
        return []
    if num_steps < _MIN_SERIOUS_STEPS or 2 * warmup_steps <= num_steps:
        return []
    return [
        f"the warm-up takes {warmup_steps:,} of the {num_steps:,} steps: --warmup-steps {num_steps // 20}"
    ]


def _check_batch(options: object, prefix: str) -> None:
    """Refuse a batch size that was given in tokens."""
    batch_size = _read_option(options, "batch_size")
    seq_len = _read_option(options, "seq_len")
    if isinstance(batch_size, int) and isinstance(seq_len, int) and batch_size * seq_len > _MAX_BATCH_TOKENS:
        raise ConfigError(
            "the batch size counts sequences, and not tokens",
            where=f"{prefix}.batch_size",
            got=f"{batch_size:,} sequences of {seq_len:,} tokens in each step",
            fix=f"for {batch_size:,} tokens in a step: --batch-size {max(1, batch_size // seq_len)}",
        )


def _check_heldout_shards(options: object, request: EstimateRequest) -> None:
    """Refuse validation shards that the job also trains on, unless its options name one input for both."""
    from tokenmill.models.origins import token_inputs  # deferred, as above

    heldout_name = str(_read_option(options, "heldout_input") or "heldout")
    heldout = request.origins.get(heldout_name)
    mixture = _read_option(options, "mixture")
    names = token_inputs({"mixture": mixture})
    if heldout is None or heldout_name in names:
        return
    heldout_files = _list_files(heldout)
    for name in names:
        # Of the input in a source such as web/english, the job reads only that folder.
        is_whole_input = not isinstance(mixture, Mapping) or mixture.get(name)
        trained = request.origins.get(name)
        if trained is None or not is_whole_input:
            continue
        shared = sorted(heldout_files & _list_files(trained))
        if shared or (trained.job and trained.name == heldout.name):
            fix = "give --eval-data other shards than --data"
            if not heldout.job:
                fix += f"; to train without validation: --set '{heldout.name}=[]'"
            raise ConfigError(
                "the validation files are also training files, so the validation loss would hide overfitting",
                where=f"job {request.job}, inputs {name} and {heldout_name}",
                got=_describe_files(shared) if shared else f"{trained.name} for both",
                fix=fix,
            )


def _check_heldout_rows(examples: InputOrigin) -> None:
    """Refuse validation rows that leave nothing to train on, since their copies are dropped from the data."""
    trained = examples.inputs.get("rows")
    heldout = examples.inputs.get("heldout_rows")
    if trained is None or heldout is None or _list_options(trained) != _list_options(heldout):
        return
    heldout_files = _list_files(heldout)
    # Several files may be the splits of a data set, of which the job takes only one for each purpose.
    if len(heldout_files) == 1 and heldout_files == _list_files(trained):
        raise ConfigError(
            "the validation file is also the training file",
            where=f"job {examples.job}, inputs rows and heldout_rows",
            got=min(heldout_files),
            fix="give --eval-data another file, or leave it out to hold out a share of the data",
        )


def _list_options(origin: InputOrigin) -> set[str]:
    """Return the options of an input's paths that select rows within a file, such as ``field=test``."""
    paths = origin.source.paths if origin.source else ()
    return {option for path in paths for option in path.split("#")[1:] if option.startswith("field=")}


def _list_files(origin: InputOrigin) -> set[str]:
    """Return the URLs of an input's files that exist, with links resolved."""
    urls = origin.files().values()
    return {os.path.realpath(storage.local_path(url)) if storage.is_local(url) else url for url in urls}


def _describe_files(urls: list[str]) -> str:
    return f"{urls[0]} and {counted(len(urls) - 1, 'more file')}" if len(urls) > 1 else urls[0]
