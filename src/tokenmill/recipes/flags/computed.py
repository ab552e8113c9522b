"""Compute option values from flags that have no key of their own in a recipe.

``flags.translation`` calls this module. For example, ``--train-tokens`` gives the number of steps,
``--warmup-ratio`` the warm-up steps, and TRL's per-device batch size gives the global batch size. Most
results are reported in a note.
"""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from typing import Any

from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.standard import STANDARD_OPTIONS
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.recipes.unused_overrides import count_short_warmup

TOKEN_COUNT = re.compile(r"(\d+(?:_\d+)*(?:\.\d+)?(?:e\d\d?)?)([KMBT]?)", re.IGNORECASE)
PER_DEVICE = "per-device-train-batch-size"
_ACCUMULATION = "gradient-accumulation-steps"
_MODEL_SIZE_KEYS = {
    "layers": "num_layers",
    "hidden-size": "hidden_size",
    "heads": "num_heads",
    "kv-heads": "num_kv_heads",
    "head-dim": "head_dim",
    "intermediate-size": "intermediate_size",
}
"""The model option that each flag for a model size sets, by the flag's name."""
_HEAD_DIM = 64
_TRL_BATCH_SIZE = 8
# The trainer's defaults, for a token budget in a recipe that would choose these only while it runs.
_SEQ_LEN = 256
_RANK_BATCH_SIZE = 16


def read_tokens(flag: TypedFlag) -> int:
    """Parse a flag's number of tokens, which may have the suffix K, M, B or T.

    >>> read_tokens(TypedFlag("tokens", ("1.5b",))), read_tokens(TypedFlag("tokens", ("2e6",)))
    (1500000000, 2000000)
    """
    match = TOKEN_COUNT.fullmatch(flag.read_word())
    # The suffix's position in " KMBT" is the power of 1000.
    count = int(Fraction(match[1]) * 1000 ** " KMBT".index(match[2].upper() or " ")) if match else 0
    if not count:
        raise ConfigError("the value is not a number of tokens", where=str(flag), fix=f"{flag.option} 500M")
    return count


def _read_number(flag: TypedFlag) -> Fraction:
    if not re.fullmatch(r"\d*\.?\d+(e-?\d\d?)?", flag.read_word()):
        raise ConfigError(
            "the value must be a non-negative number", where=str(flag), fix=f"{flag.option} 0.1"
        )
    return Fraction(flag.read_word())


def is_computed(outline: RecipeOutline, name: str, jobs: Sequence[str]) -> bool:
    """Return whether a standard option needs ``compute_flags`` in this recipe."""
    if name in (PER_DEVICE, _ACCUMULATION):
        return bool(outline.select_jobs("training"))
    if name in _MODEL_SIZE_KEYS:
        trainings = outline.select_jobs("pretraining")
        return any("model" not in read_mapping(outline.jobs[job], "config") for job in trainings)
    if name in ("train-tokens", "warmup-ratio", "min-lr", "hours"):
        has_job = bool(outline.select_jobs("size" if name == "hours" else "pretraining"))
        return has_job and not outline.find_targets(STANDARD_OPTIONS[name], jobs)
    return False


def compute_flags(
    outline: RecipeOutline,
    flags: Mapping[str, TypedFlag],
    names: Sequence[str],
    jobs: Sequence[str],
    note: Callable[[str], object],
) -> dict[str, Any]:
    """Return the values that follow from the flags with these ``names``, by standard name or full key.

    ``outline`` must already have the values of all other flags.

    Raises:
        ConfigError: flags contradict each other, or a number that is needed is only known at run time.
    """
    computed = {name: flags[name] for name in names}
    if not computed:
        return {}
    trainings = outline.select_jobs("training")
    trainings = [job for job in trainings if job in jobs] or trainings
    where = " ".join(map(str, computed.values()))
    if "budget" in outline.values.mapping or not trainings:
        raise ConfigError(
            "this flag does not apply, because the recipe sizes its training jobs from its budget",
            where=where,
            fix="--minutes N",
        )
    if len(trainings) > 1:
        fix = f"choose with --job {trainings[0]}"
        raise ConfigError(
            "this flag matches several jobs of the recipe", where=where, got=", ".join(trainings), fix=fix
        )
    training = _Training(outline, trainings[0], flags, note)
    if computed.keys() & {PER_DEVICE, _ACCUMULATION}:
        training.compute_batch()
    if computed.keys() & _MODEL_SIZE_KEYS.keys():
        training.compute_model()
    # In this order, since the steps follow from the batch, and the warm-up from the steps.
    rules = {
        "train-tokens": training.compute_steps,
        "warmup-ratio": training.compute_warmup,
        "min-lr": training.compute_final_rate,
        "hours": training.compute_minutes,
    }
    for name, rule in rules.items():
        if name in computed:
            rule(computed[name])
    return training.values


def shorten_default_warmups(outline: RecipeOutline, note: Callable[[str], object]) -> list[Override]:
    """Return overrides that shorten the warm-up of pretraining jobs with fewer steps than the default.

    This applies to jobs that choose their own schedule, if ``warmup_steps`` is not set.
    """
    from tokenmill.training.schedules.lr import ScheduleConfig  # deferred: other flags start without it

    overrides = []
    for job in outline.select_jobs("pretraining"):
        config = read_mapping(outline.jobs[job], "config")
        is_continued = outline.jobs[job].get("entry") == "tokenmill.training.continued.run"
        if not is_continued and "size" not in read_mapping(outline.jobs[job], "inputs"):
            continue
        options = read_mapping(config, "trainer") if is_continued else config
        steps = options.get("num_steps")
        schedule = options.get("schedule", {})
        has_default_warmup = isinstance(schedule, Mapping) and "warmup_steps" not in schedule
        if has_default_warmup and isinstance(steps, int) and 0 < steps < ScheduleConfig.warmup_steps:
            warmup = steps // 2
            if is_continued:
                warmup = count_short_warmup(steps, config.get("warmup_share"))
            key = f"jobs.{job}.{outline.kinds[job].options_key}.schedule.warmup_steps"
            overrides.append(Override.from_value(key, warmup))
            note(f"--steps {steps} shortens the warm-up of {job} to --warmup-steps {warmup}")
    return overrides


class _Training:
    """One training job of a recipe, and the option values that have been computed for it so far."""

    def __init__(
        self, outline: RecipeOutline, job: str, flags: Mapping[str, TypedFlag], note: Callable[[str], object]
    ) -> None:
        self.outline = outline
        self.job = job
        self.flags = flags
        self.note = note
        self.prefix = f"jobs.{job}.{outline.kinds[job].options_key}"
        self.values: dict[str, Any] = {}

    def _look_up(self, path: Sequence[str]) -> Any:
        """Return the value at a path of keys, or the ``${jobs.…}`` reference that replaces its section."""
        value: Any = self.outline.values.mapping
        for key in path:
            if isinstance(value, Mapping):
                value = value.get(key)
        return value

    def _read(self, name: str, default: int | None = None) -> Any:
        """Return a standard option's number: the computed value, else the recipe's, else ``default``."""
        targets = self.outline.find_targets(STANDARD_OPTIONS[name], [self.job])
        value = self._look_up(targets[0]) if targets else None
        value = self.values.get(name) or value or default
        if not isinstance(value, int | float):
            raise ConfigError(
                f"another flag is computed from --{name}, which is not a fixed number in this recipe",
                where=f"job {self.job}",
                fix=f"add --{name} {STANDARD_OPTIONS[name].metavar}",
            )
        return value

    def _set_option(self, name: str, value: float, source: TypedFlag) -> None:
        if name in self.flags:
            where = f"{source} {self.flags[name]}"
            raise ConfigError("two flags set the same option", where=where, fix="keep one of them")
        self.values[name] = value

    def _count_replicas(self) -> int:
        """Return the number of data parallel replicas."""
        tasks = self._look_up(("jobs", self.job, "resources", "tasks")) or 1
        if not isinstance(tasks, int):
            fix = "set the global batch size with --batch-size N, and the training length with --steps N"
            raise ConfigError("the number of ranks is not known", where=f"job {self.job}", fix=fix)
        return max(1, tasks // int(math.prod(self._read(axis, 1) for axis in ("tp", "pp", "cp"))))

    def compute_batch(self) -> None:
        """Compute the global batch size as transformers does: per device x accumulation x replicas.

        If only accumulation steps are given with ``--batch-size``, that flag means the batch size per device.
        """
        global_flag = self.flags.get("batch-size")
        device_flag = self.flags.get(PER_DEVICE)
        if global_flag and not device_flag and not global_flag.name.startswith("global"):
            device_flag = global_flag
            global_flag = None
        # Whichever of the per-device size and the accumulation steps is not given follows from the global
        # batch size, if that is given.
        per_device = (
            device_flag.read_count() if device_flag else self._read("microbatch-size", _TRL_BATCH_SIZE)
        )
        replicas = self._count_replicas()
        num_accumulated = max(1, global_flag.read_count() // (per_device * replicas)) if global_flag else 1
        if _ACCUMULATION in self.flags:
            num_accumulated = self.flags[_ACCUMULATION].read_count()
        if global_flag and not device_flag:
            per_device = max(1, global_flag.read_count() // (num_accumulated * replicas))
        batch = per_device * num_accumulated * replicas
        product = (
            f"{per_device} per device x {num_accumulated} accumulated x {replicas} data parallel = {batch}"
        )
        if global_flag and global_flag.read_count() != batch:
            fix = f"remove {global_flag.option}"
            raise ConfigError(
                "the batch sizes contradict each other", where=str(global_flag), got=product, fix=fix
            )
        self.values["batch-size"] = batch
        if not self.outline.find_targets(STANDARD_OPTIONS["microbatch-size"], [self.job]):
            product += "; memory depends on --microbatch-tokens instead"
        else:
            self._set_option("microbatch-size", per_device, device_flag or self.flags[_ACCUMULATION])
        self.note(f"the global batch size is {product}")

    def compute_model(self) -> None:
        """Compute the changes to the model's sizes from flags such as ``--hidden-size``.

        With a new hidden size, the sizes that have no flag follow Llama's proportions.
        """
        flag_by_key = {key: self.flags[name] for name, key in _MODEL_SIZE_KEYS.items() if name in self.flags}
        where = " ".join(map(str, flag_by_key.values()))
        if "checkpoint" in read_mapping(self.outline.jobs[self.job], "inputs"):
            fix = f"for a new model: tokenmill run own-model --data TEXTS {where}"
            raise ConfigError("the sizes of a trained model cannot be changed", where=where, fix=fix)
        sizes = {key: flag.read_count() for key, flag in flag_by_key.items()}
        if width := sizes.get("hidden_size"):
            heads = sizes.setdefault("num_heads", max(1, width // sizes.get("head_dim", _HEAD_DIM)))
            if "head_dim" not in sizes and width % (2 * heads):
                what = f"the hidden size cannot be split into {heads} heads with an even head dimension"
                raise ConfigError(what, where=where, fix=f"--hidden-size {heads * _HEAD_DIM}")
            sizes.setdefault("head_dim", width // heads)
            # Llama's feed-forward width is 8/3 of the hidden size. It is rounded up to a multiple of 64.
            sizes.setdefault("intermediate_size", math.ceil(8 * width / (3 * _HEAD_DIM)) * _HEAD_DIM)
        if "num_heads" in sizes:
            sizes.setdefault("num_kv_heads", sizes["num_heads"])
        self.values |= {f"{self.prefix}.model_changes.{key}": size for key, size in sizes.items()}
        if derived_sizes := [f"{key} {size}" for key, size in sizes.items() if key not in flag_by_key]:
            self.note(f"with {where}, the model gets {', '.join(derived_sizes)}")
        if self.outline.select_jobs("size"):
            self.note(
                "the other options are still tuned for the model size that fits --minutes, so the training "
                "time will differ"
            )

    def compute_steps(self, flag: TypedFlag) -> None:
        """Compute the number of steps that reaches the flag's number of tokens."""
        microbatch = self._read("microbatch-size", 1)
        rank_batch = microbatch * math.ceil(_RANK_BATCH_SIZE / microbatch)
        batch = self._read("batch-size", rank_batch * self._count_replicas())
        seq_len = self._read("seq-len", _SEQ_LEN)
        steps = math.ceil(read_tokens(flag) / (batch * seq_len))
        self._set_option("steps", steps, flag)
        self.values |= {"batch-size": batch, "seq-len": seq_len}
        self.note(f"{flag} equals --steps {steps} with --batch-size {batch} and --seq-len {seq_len}")

    def compute_warmup(self, flag: TypedFlag) -> None:
        """Compute the warm-up steps from a ratio, rounded up as transformers does."""
        steps = math.ceil(_read_number(flag) * self._read("steps"))
        self._set_option("warmup-steps", steps, flag)
        self.note(f"{flag} of {self._read('steps')} steps is --warmup-steps {steps}")

    def compute_final_rate(self, flag: TypedFlag) -> None:
        """Compute ``min_ratio``, the final learning rate as a share of the peak."""
        ratio = float(_read_number(flag) / Fraction(str(self._read("lr"))))
        if ratio_flag := self.flags.get("min-ratio"):
            where = f"{flag} {ratio_flag}"
            raise ConfigError("two flags set the same option", where=where, fix="keep one of them")
        self.values[f"{self.prefix}.schedule.min_ratio"] = ratio
        self.note(f"{flag} is {ratio:g} times the peak learning rate of {self._read('lr'):g}")

    def compute_minutes(self, flag: TypedFlag) -> None:
        """Convert ``--hours`` to the option ``minutes``."""
        self._set_option("minutes", float(60 * _read_number(flag)), flag)
