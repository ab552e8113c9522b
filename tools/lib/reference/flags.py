"""The page that lists the flags of recipes."""

from collections.abc import Mapping

from tools.lib.reference.markdown import format_code, format_table, format_text, join_blocks

from tokenmill.recipes.flags.built_in import BUILT_IN
from tokenmill.recipes.flags.standard import INPUT_OPTIONS, RESOURCE_OPTIONS, STANDARD_OPTIONS, StandardOption
from tokenmill.recipes.flags.typed import TypedFlag

_HEAD = """# Flags of recipes

`run`, `plan` and `resume` take these flags for every recipe that has a job to which they apply.
`tokenmill run RECIPE --help` shows the usual ones, and [Configure a run](../guide/configure.md) has examples.
You can write underscores in place of dashes.

Every training also takes `--stop-at-step N` and `--resume-from-checkpoint FOLDER`: see
[Checkpoints and resuming](resuming.md).

The flags for resources apply to a recipe's [main jobs](../guide/configure.md), which are its training jobs if
it has any. Its other jobs keep their own time limits and numbers of tasks, so they may use more GPUs at once
than `--gpus` gives. `--dry-run` shows the resources of each job."""


def format_flags_page() -> str:
    """Return the page."""
    parts = {
        "Inputs": INPUT_OPTIONS,
        "Options": STANDARD_OPTIONS,
        "Resources, as in sbatch": RESOURCE_OPTIONS,
    }
    sections = [f"## {title}\n\n{_format_flags(part)}" for title, part in parts.items()]
    rows = [
        (", ".join(format_code(f"--{name}") for name in each.names.split()), format_text(each.fact))
        for each in BUILT_IN
    ]
    return join_blocks(
        _HEAD, *sections, "## Accepted, but not needed", format_table(("flag", "reason"), rows)
    )


def _format_flags(options: Mapping[str, StandardOption]) -> str:
    rows = []
    for name, option in options.items():
        aliases = [format_code(TypedFlag(alias).option) for alias in option.aliases.split()]
        keys = [
            key for each in option.keys.split() for key in each.rpartition(":")[2].replace("?", "").split(",")
        ]
        meaning = format_text(option.help)
        if keys:
            meaning += f" Sets {' or '.join(map(format_code, dict.fromkeys(keys)))}."
        rows.append((format_code(f"--{name} {option.metavar}".strip()), meaning, ", ".join(aliases)))
    return format_table(("flag", "meaning", "other names"), rows)
