"""Handle other tools' flags that ask for what tokenmill always does, such as ``--packing``.

``flags.translation`` calls this module. Such a flag is accepted with a note, and its negation is an error.
"""

from typing import NamedTuple

from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.typed import TypedFlag


class BuiltIn(NamedTuple):
    """A behaviour that tokenmill always has, with the flags by which users of other tools ask for it."""

    names: str
    """The names of the flags, separated by spaces."""
    role: str
    """The role of the jobs that have the behaviour, as in ``StandardOption.keys``."""
    fact: str
    """The description of the behaviour, for the note or the error."""
    values: str = "true yes 1"
    """The flag values that ask for the behaviour, separated by spaces. ``N`` means any whole number."""


_ATTENTION = "attention uses torch's fused kernels, which include FlashAttention, wherever they fit"
BUILT_IN = (
    BuiltIn(
        "packing padding-free",
        "examples",
        "rows are packed without padding where the model allows it; "
        "for TRL's packed batches in SFT, use --batch-sequences N",
    ),
    BuiltIn("packing", "pretraining", "documents are packed into sequences"),
    BuiltIn(
        "completion-only-loss assistant-only-loss",
        "examples",
        "the loss covers only the answers, unless you set loss_on",
    ),
    BuiltIn(
        "resume auto-resume resume-from-checkpoint skip-completed",
        "*",
        "the same command continues a run where it stopped, and another --run-dir starts a new run",
        "true yes 1 auto latest",
    ),
    BuiltIn("dedup deduplicate minhash", "minhash", "this recipe deduplicates with MinHash", "true minhash"),
    BuiltIn("flash-attention flash-attn use-flash-attn use-flash-attention", "training", _ATTENTION),
    BuiltIn("attn-implementation", "training", _ATTENTION, "sdpa flash_attention_2"),
    BuiltIn("do-train", "training", "this recipe trains"),
    BuiltIn("do-eval", "training", "training evaluates on its held-out data"),
    BuiltIn(
        "eval-strategy evaluation-strategy", "training", "validation runs every --eval-steps N steps", "steps"
    ),
    BuiltIn("save-strategy", "training", "checkpoints are saved every --save-steps N steps", "steps"),
    BuiltIn("shuffle", "training", "training shuffles its data"),
    BuiltIn("append-eod", "tokens", "each document ends in the end-of-text token"),
    BuiltIn("logging-steps", "examples", "fine-tuning logs every step", "N"),
    BuiltIn("per-device-eval-batch-size", "training", "validation is batched like training", "N"),
)


def describe_built_in(outline: RecipeOutline, name: str, flag: TypedFlag) -> str:
    """Return the note for a flag that asks for what the recipe does anyway, or "" for any other flag.

    Raises:
        ConfigError: the flag asks for the opposite.
    """
    positive_name = name.removeprefix("no-")
    for behaviour in BUILT_IN:
        if positive_name not in behaviour.names.split() or not outline.select_jobs(behaviour.role):
            continue
        # A job's own option of this name takes precedence, unless it is an enum and the flag has no value.
        keys = [key for path, key in outline.keys.items() if path[-1] == positive_name.replace("-", "_")]
        typed_value = " ".join(flag.words).lower() or "true"
        if any("enum" not in key.schema or typed_value != "true" for key in keys):
            return ""
        is_asked = (
            typed_value.isdecimal() if behaviour.values == "N" else typed_value in behaviour.values.split()
        )
        if name != positive_name or not is_asked:
            raise ConfigError(
                f"{flag} is not supported: {behaviour.fact}", where=str(flag), fix="remove the flag"
            )
        return f"{flag} is not needed: {behaviour.fact}"
    return ""
