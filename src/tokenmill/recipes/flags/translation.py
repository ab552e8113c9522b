"""Translate the flags of a command into the overrides of its recipe.

The commands and the Python API call ``translate_flags`` with the flags that they do not know themselves. A
flag is looked up in this order: the recipe's own options, its inputs, the flags of sbatch, the standard
options, and the keys of ``--set``. Errors are collected, so that one message names all wrong flags.
"""

import contextlib
import os
import re
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.config.typos import correct_typo
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.recipes.custom_filter import FILTER_BLOCKS
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.flags.built_in import describe_built_in
from tokenmill.recipes.flags.computed import (
    PER_DEVICE,
    TOKEN_COUNT,
    compute_flags,
    is_computed,
    read_tokens,
    shorten_default_warmups,
)
from tokenmill.recipes.flags.declared import RecipeOption, list_flags, name_input_flags, read_options
from tokenmill.recipes.flags.key_listing import OptionKey
from tokenmill.recipes.flags.key_schema import Schema
from tokenmill.recipes.flags.key_walking import list_members
from tokenmill.recipes.flags.lists import describe_mixing, format_rewards, list_filter_blocks, split_paths
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.resources import (
    NodeFacts,
    describe_resized_gangs,
    refuse_unchanged_jobs,
    translate_resources,
)
from tokenmill.recipes.flags.resuming import drop_replaced_epochs, translate_resuming
from tokenmill.recipes.flags.short_keys import expand_overrides, preview_overrides
from tokenmill.recipes.flags.standard import (
    RESOURCE_OPTIONS,
    STANDARD_OPTIONS,
    find_advice,
    find_hint,
    find_standard_name,
)
from tokenmill.recipes.flags.tables import assign_text_columns, read_json_schema
from tokenmill.recipes.flags.trl_values import NO_CLIPPING, NOT_PAGED, TRL_VALUES
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.recipes.loading import expand_shorthand
from tokenmill.recipes.overrides import RECIPE_KEYS
from tokenmill.recipes.sweep.section import read_section

_MEANING_BY_ROLE = {
    "max-tokens": {"examples": "max-tokens", "pretraining": "train-tokens"},
    "num-buckets": {"minhash": "num-bands"},
}
"""The standard flag that an ambiguous flag means, by the first of these roles that the recipe has."""
_RECIPE_NAME_BY_FLAG = {
    "eval-data": "heldout",
    "system-prompt": "system",
    "prompt-template": "prompt",
    "tokenizer-name": "tokenizer",
    "tokenizer-name-or-path": "tokenizer",
    "tokenizer-model": "tokenizer",
}
"""The recipe input or declared option that another tool's flag means, if the recipe has it."""
_LATER_ALIASES = ("ngram", "scheduler")
"""Aliases over which a config key of the same name takes precedence."""
LATER_COMMAND_OPTIONS = ("after", "dependency", "recipe", "requeue", "smoke-test")
"""Command options that were added after recipes could use these names. Such a recipe keeps its flag."""
_VALUE_TRANSLATIONS = {**TRL_VALUES, "pp-schedule": {"1f1b": "1f1b", "gpipe": "afab"}}
"""tokenmill's value for each value of another tool, by the name of the flag."""


def translate_flags(
    values: yaml_values.Values,
    flags: Sequence[TypedFlag],
    nodes: NodeFacts,
    own: Collection[str] = (),
    *,
    note: Callable[[str], object] = lambda _: None,
    command: Sequence[str] = (),
    later: Sequence[str] = (),
) -> list[Override]:
    """Translate flags into the overrides that they mean for a recipe file.

    Args:
        values: the recipe file.
        flags: the flags that the command does not handle itself.
        nodes: what is known about the nodes, for the resource flags.
        own: the command's own options, with their dashes.
        note: is called with the notes for the user, such as the value that a flag was computed to.
        command: the typed words, which an error repeats with their typos corrected.
        later: the overrides of ``--set`` and ``--sweep``. The caller applies them after the result, but
            computed values depend on them too.

    Raises:
        ConfigError: a flag is unknown (with the tag ``unknown_flag``), fits several jobs, or has a wrong
            value.
    """
    # The command has the form `tokenmill run RECIPE …`. The recipe's name is used in advice.
    names_recipe = len(command) > 2 and command[1] != "resume" and not command[2].startswith("-")
    typed_recipe = command[2] if names_recipe else ""
    recipe_name = (expand_shorthand(typed_recipe) or [typed_recipe])[0]
    translator = _Translator(RecipeOutline(values), own, note, recipe_name)

    # 1. Separate the resource flags, which are translated together, from the option flags.
    flags_by_name = translator.merge_repeats(flags)
    translator.flags = flags_by_name
    resource_flags = {name: flag for name, flag in flags_by_name.items() if translator.is_resource(name)}
    option_flags = {name: flag for name, flag in flags_by_name.items() if name not in resource_flags}
    job_flag = resource_flags.pop("job", None)
    jobs = job_flag.read_items() if job_flag else []

    # 2. Translate the option flags. The recipe's switches come first, so that other flags override them.
    overrides: list[Override] = []
    for name in sorted(option_flags, key=lambda name: name not in translator.switches):
        with translator.collecting_errors():
            overrides += translator.translate(name, option_flags[name], jobs)
    overrides = _join_trackers(overrides)

    # 3. Add resources and computed values. They depend on the options: --tp, for example, decides how many
    # GPUs an inference task has.
    with translator.collecting_errors():
        later = expand_overrides(preview_overrides(values, overrides), later)
        outline = translator.preview([*overrides, *later])
        overrides += translate_resources(outline, resource_flags, jobs, nodes, note)
        overrides = translator.add_computed(overrides, option_flags, jobs, later)
        if "steps" in option_flags:
            sweep, _, _ = read_section(values, [*overrides, *later])
            if not sweep:
                overrides += shorten_default_warmups(translator.preview([*overrides, *later]), note)
    translator.raise_errors(command)

    # 4. Make the checks and the notes that need all the overrides.
    is_resume = "resume" in command[1:2]
    if is_resume and resource_flags:
        resized = translator.preview([*overrides, *later])
        for text in describe_resized_gangs(translator.outline, resized, nodes):
            note(text)
    if "output-format" in option_flags and "output-format" not in translator.declared:
        _refuse_openai_output_format(translator.preview([*overrides, *later]))
    if job_flag:
        refuse_unchanged_jobs(translator.outline, job_flag, overrides)
    if is_resume and "epochs" in option_flags:
        return drop_replaced_epochs(translator.preview([*overrides, *later]), overrides)
    return overrides


def _refuse_openai_output_format(outline: RecipeOutline) -> None:
    """Raise ConfigError for ``--output-format`` if a job of the recipe answers an OpenAI batch file."""
    if any(read_mapping(job, "config").get("format") == "openai" for job in outline.jobs.values()):
        what = "the results of an OpenAI batch are always JSON lines"
        raise ConfigError(what, where="--output-format", fix="remove the flag")


def list_kept_flags(
    values: yaml_values.Values, typed: Collection[str], *, may_import: bool = True
) -> list[str]:
    """Return the typed options, such as ``--after``, that the recipe handles instead of the command.

    Only the names in ``LATER_COMMAND_OPTIONS`` are considered. Without ``may_import``, no entry is imported,
    so only the recipe's options and inputs count.
    """
    outline = RecipeOutline(values)
    declared = {*(name for name, option in read_options(values).items() if option), *outline.inputs}
    names = [name for name in LATER_COMMAND_OPTIONS if name in typed]
    return [name for name in names if name in declared or (may_import and _has_config_key(outline, name))]


def _has_config_key(outline: RecipeOutline, name: str) -> bool:
    """Return whether the config of some job has a key with this name."""
    return any("config" in path and path[-1] == name for path in outline.keys)


def _join_trackers(overrides: list[Override]) -> list[Override]:
    """Merge all overrides of ``tracking.trackers`` into one, so that flags such as ``--wandb`` add up."""
    tracker_overrides = [
        override
        for override in overrides
        if override.key == "tracking.trackers" and isinstance(override.value, list)
    ]
    if len(tracker_overrides) < 2:
        return overrides
    names = list(dict.fromkeys(str(name) for override in tracker_overrides for name in override.value))
    return [
        *(override for override in overrides if override not in tracker_overrides),
        Override.from_value(tracker_overrides[0].key, names),
    ]


class _Translator:
    """Translates the flags of one command for one recipe, and collects their errors."""

    def __init__(
        self,
        outline: RecipeOutline,
        command_options: Collection[str],
        note: Callable[[str], object],
        recipe: str,
    ) -> None:
        self.outline = outline
        self.recipe = recipe
        self.command_options = command_options
        self.note = note
        self.errors: list[ConfigError] = []
        self.flags: Mapping[str, TypedFlag] = {}
        """All flags of the command, by their resolved names."""
        self.corrections: dict[TypedFlag, list[str]] = {}
        """The corrected words for each rejected flag, if a correction that does the same is known."""
        self.declared = {name: option for name, option in read_options(outline.values).items() if option}
        """The flags that the recipe defines for itself in its section ``options``, by name."""
        self.switches = {name for name, option in self.declared.items() if option.set}
        """The names of the declared flags that apply a fixed set of overrides."""
        self.inputs = name_input_flags(outline)
        """The recipe input that each input flag sets."""
        for name in self.declared:
            if f"--{name}" in command_options and name not in LATER_COMMAND_OPTIONS:
                where = str(outline.values.place.at("options"))
                raise ConfigError(
                    f"--{name} is already an option of the command itself",
                    where=where,
                    fix="choose another name",
                )

    @contextlib.contextmanager
    def collecting_errors(self) -> Iterator[None]:
        """Collect a ConfigError instead of raising it, so that one message can name all wrong flags."""
        try:
            yield
        except ConfigError as error:
            self.errors.append(error)

    def raise_errors(self, command: Sequence[str]) -> None:
        """Raise the collected errors as one, with a corrected command if every error has a correction."""
        if not self.errors:
            return
        error = self.errors[0]
        if len(self.errors) > 1:
            what = "\n".join(
                [f"{len(self.errors)} flags cannot be used", *(f"- {collected}" for collected in self.errors)]
            )
            has_unknown_flag = any(collected.tag == "unknown_flag" for collected in self.errors)
            error = ConfigError(what, tag="unknown_flag" if has_unknown_flag else "")
        corrected_command = list(command) if len(self.corrections) == len(self.errors) else []
        for flag, correction in self.corrections.items():
            corrected_command = flag.replace_in(corrected_command, correction)
        if corrected_command:
            error.add_note(f"try `{shlex.join(corrected_command)}`")
        raise error

    def preview(self, overrides: Sequence[str]) -> RecipeOutline:
        """Return the outline of the recipe with ``overrides`` applied. Their keys must be full keys."""
        return RecipeOutline(preview_overrides(self.outline.values, overrides))

    def add_computed(
        self,
        overrides: list[Override],
        flags: Mapping[str, TypedFlag],
        jobs: Sequence[str],
        later: Sequence[str],
    ) -> list[Override]:
        """Return ``overrides`` plus the overrides that are computed from flags and the recipe's values."""
        standard_flags = {
            name: flag for name, flag in flags.items() if name not in {*self.declared, *self.inputs}
        }
        computed_names = [name for name in standard_flags if is_computed(self.outline, name, jobs)]
        if not computed_names:
            return overrides
        where = " ".join(str(standard_flags[name]) for name in computed_names)
        all_overrides = [*overrides, *later]
        computed = compute_flags(self.preview(all_overrides), standard_flags, computed_names, jobs, self.note)
        sweep, _, _ = read_section(self.outline.values, all_overrides)
        # A value is computed only once, so it must be the same for all members of a sweep.
        axes = sweep.axes if sweep else ()
        for axis in axes:
            members = (self.preview([*all_overrides, choice.override]) for choice in axis.choices)
            if any(
                compute_flags(member, standard_flags, computed_names, jobs, lambda _: None) != computed
                for member in members
            ):
                raise ConfigError(
                    f"a flag is computed once for the whole sweep, but depends on the swept key {axis.key}",
                    where=where,
                    fix="remove the flag, or start one run for each value",
                )
        computed_overrides = []
        for name, value in computed.items():
            computed_overrides += self.translate(
                name, TypedFlag(name, (yaml_values.format_value(value, name),)), jobs
            )
        # The caller applies --set last. If the order matters, a --set would replace the computed value.
        for override in computed_overrides:
            if (
                self.preview([*overrides, override, *later]).jobs
                != self.preview([*all_overrides, override]).jobs
            ):
                what = f"--set replaces {override}, which is computed from a flag"
                raise ConfigError(what, where=where, fix="keep either the flag or that --set")
        computed_paths = {override.path for override in computed_overrides}
        return [
            *(override for override in overrides if override.path not in computed_paths),
            *computed_overrides,
        ]

    def _choose_meaning(self, name: str, flag: TypedFlag) -> str:
        """Return the name under which a flag is handled in this recipe, resolving aliases and ambiguity."""
        if name in self.declared:
            return name
        # Some names are resolved by their value: `--tokens 5B` is a token count, but `--tokens PATH` is an
        # input.
        text = " ".join(flag.words)
        if name == "tokens" and TOKEN_COUNT.fullmatch(text) and not os.path.exists(text):
            return "train-tokens" if self.outline.select_jobs("training") else name
        if name in self.inputs or (name in _LATER_ALIASES and _has_config_key(self.outline, name)):
            return name
        name = find_standard_name(name) or name
        if name == "tasks" and text.isdecimal():  # as in datatrove; no benchmark has such a name
            return "ntasks"
        if name == "warmup-steps" and re.fullmatch(r"0?\.0*[1-9]\d*", text):  # as in transformers
            name = "warmup-ratio"
        # Other names are resolved by the jobs that the recipe has.
        for role, meant in _MEANING_BY_ROLE.get(name, {}).items():
            if self.outline.select_jobs(role):
                return meant
        if name == "max-tokens" and self.outline.find_targets(STANDARD_OPTIONS["max-new-tokens"]):
            name = "max-new-tokens"
        if name == "max-prompt-length" and self._reads_only_prompts():
            name = "max-length"
        # Another tool's name for an input or a declared flag applies unless the recipe has that name too.
        recipe_flags = {*self.declared, *self.inputs}
        is_foreign_name = name not in recipe_flags and _RECIPE_NAME_BY_FLAG.get(name) in recipe_flags
        return _RECIPE_NAME_BY_FLAG[name] if is_foreign_name else name

    def _reads_only_prompts(self) -> bool:
        jobs = [self.outline.jobs[name] for name in self.outline.select_jobs("examples")]
        return {read_mapping(job, "config").get("kind") for job in jobs} == {"prompts"}

    def merge_repeats(self, flags: Sequence[TypedFlag]) -> dict[str, TypedFlag]:
        """Return the flags by their resolved names. Repeats, in any spelling, are merged into one flag."""
        merged: dict[str, TypedFlag] = {}
        for flag in flags:
            name = self._choose_meaning(flag.name.replace("_", "-"), flag)
            if name in self.inputs and name not in self.declared:
                name = self.inputs[name].replace("_", "-")
            first = merged.setdefault(name, replace(flag, words=()))
            merged[name] = replace(first, words=first.words + flag.words)
        # With accumulation steps, the microbatch size is what transformers calls the batch size per device.
        if (
            "microbatch-size" in merged
            and "gradient-accumulation-steps" in merged
            and PER_DEVICE not in merged
        ):
            merged[PER_DEVICE] = merged.pop("microbatch-size")
        return merged

    def is_resource(self, name: str) -> bool:
        """Return whether a flag has the meaning that sbatch gives it."""
        return name in RESOURCE_OPTIONS and name not in self.declared and name not in self.inputs

    def translate(self, name: str, flag: TypedFlag, jobs: Sequence[str]) -> list[Override]:
        """Return the overrides of a flag other than the resource flags of sbatch."""
        if name in self.declared:
            return self._translate_declared(self.declared[name], flag)
        if name in self.inputs:
            return [self._assign(("inputs", self.inputs[name]), self._split_input(name, flag))]
        # A computed flag is left to `add_computed`, and --reward-weights is translated with --reward.
        has_rewards = "reward" in self.flags.keys() - {*self.declared, *self.inputs}
        if is_computed(self.outline, name, jobs) or (name == "reward-weights" and has_rewards):
            return []
        self._note_differing_meaning(name, flag)
        if name == "steps" and flag.words == ("-1",) and not self.outline.select_jobs("pretraining"):
            flag = replace(flag, words=("0",))  # TRL's -1 and our 0 both mean that the epochs count
        if overrides := translate_resuming(self.outline, name, flag, jobs):
            return overrides
        if name in STANDARD_OPTIONS:
            targets = self.outline.find_targets(STANDARD_OPTIONS[name], jobs)
            if targets:
                return self._translate_standard(name, flag, targets, jobs)
        return self._translate_other(name, flag, jobs)

    def _note_differing_meaning(self, name: str, flag: TypedFlag) -> None:
        """Give the user a note if a flag does not mean here what its name or value suggests."""
        if name == "max-tokens" and self.outline.select_jobs("examples"):
            self.note(f"{flag} is read as --max-length, which drops longer rows, and not as --max-new-tokens")
        if name == "optimizer" and "".join(flag.words).startswith("paged_"):
            self.note(f"{flag}: {NOT_PAGED}")
        if name == "schedule" and flag.words == ("cosine_with_min_lr",):
            self.note(
                f"{flag} is read as cosine; --min-ratio SHARE sets the final learning rate as a share of "
                "the peak"
            )

    def _translate_other(self, name: str, flag: TypedFlag, jobs: Sequence[str]) -> list[Override]:
        """Translate a flag that adds a job, asks for built-in behaviour, or matches the end of a key."""
        if name == "filter" and not _has_config_key(self.outline, name):
            return [Override.from_value(".".join(FILTER_BLOCKS), list_filter_blocks(flag))]
        if built_in_note := describe_built_in(self.outline, name, flag):
            self.note(built_in_note)
            return []
        # Look for the key in the jobs that --job names. If none of them has it, look in the whole recipe.
        key = self._to_key_spelling(flag.name)
        jobs_with_key = [
            job for job in jobs if any(path[1:2] + path[-1:] == (job, key) for path in self.outline.keys)
        ]
        try:
            paths = [self._expand(f"{job}.{key}", flag) for job in jobs_with_key] or [self._expand(key, flag)]
        except ConfigError as error:
            if error.tag != "unknown_key" and not find_advice(name):
                raise
            raise self._refuse_unknown(name, flag) from None
        # A word such as --model or --name must not reach a key that only happens to end alike.
        if len(paths[0]) == 1 or name in ("model", "data", "config") or _is_advised_against(name, paths[0]):
            raise self._refuse_unknown(name, flag)
        try:
            return [self._assign(path, _translate_foreign_values(name, flag)) for path in paths]
        except ConfigError:
            if flag.words or not find_hint(name):
                raise
            # A switch such as --pii has matched a whole block of that name.
            raise self._refuse_unknown(name, flag) from None

    def _is_needless_dropout(self, flag: TypedFlag) -> bool:
        """Return whether ``--lora-dropout 0`` is given although no job has LoRA dropout.

        Setting its key would turn LoRA on.
        """
        is_zero = re.fullmatch(r"0(\.0*)?", " ".join(flag.words)) is not None
        return is_zero and not self._sets_lora_option("dropout")

    def _sets_lora_option(self, key: str) -> bool:
        """Return whether a job of the recipe turns on an option of LoRA."""
        adapters = (read_mapping(read_mapping(job, "config"), "lora") for job in self.outline.jobs.values())
        return any(adapter.get(key) for adapter in adapters)

    def _split_input(self, name: str, flag: TypedFlag) -> TypedFlag:
        """Split the value of an input's flag into one word for each path.

        Raises:
            ConfigError: the paths have weights. The fix says how to mix them in this recipe.
        """
        paths, weights = split_paths(flag)
        if not weights:
            return replace(flag, words=tuple(paths))
        fix = 'see "Mixing (blending) multiple datasets" in docs/reference/selection.md'
        if self.outline.select_jobs("examples"):
            fix = 'see "Weighted datasets" in docs/reference/fine-tuning.md'
        # If the recipe has another way to mix the paths, suggest that instead of the documentation.
        can_replay = (
            self.inputs[name] == self.outline.data_input and "general" in self.inputs.keys() - self.flags
        )
        can_mix = self.inputs[name] == "documents" and bool(self.outline.select_jobs("size"))
        if can_replay and len(paths) == len(weights) == 2 and all(weights):
            share = f"{weights[1] / sum(weights):g}"
            words = [flag.option, paths[0], "--general", paths[1], "--replay-share", share]
            fix = f"{shlex.join(words)} mixes them in these shares"
            self.corrections[flag] = words
        elif can_mix and len(paths) == len(weights) > 1 and all(weights):
            fix = describe_mixing(paths, weights) or fix
        raise ConfigError("this flag does not accept weights for its paths", where=str(flag), fix=fix)

    def _to_key_spelling(self, name: str) -> str:
        """Return a flag's name with underscores, except in the names of jobs and inputs that have dashes."""
        known = {*RECIPE_KEYS, *self.outline.inputs, *(part for path in self.outline.keys for part in path)}
        parts = name.split(".")
        for index, part in enumerate(parts):
            # An unknown part before the last may be a job that the loader adds.
            if part not in known and (part.replace("-", "_") in known or index == len(parts) - 1):
                parts[index] = part.replace("-", "_")
        return ".".join(parts)

    def _translate_declared(self, option: RecipeOption, flag: TypedFlag) -> list[Override]:
        """Return the overrides of a flag that the recipe defines in its section ``options``."""
        if not option.set:
            return [self._assign(self._expand(key, flag), flag) for key in option.keys]
        return expand_overrides(self.outline.values, option.list_overrides()) if flag.read_switch() else []

    def _translate_standard(
        self, name: str, flag: TypedFlag, targets: Sequence[config_values.Path], jobs: Sequence[str]
    ) -> list[Override]:
        """Return the overrides of a standard option, given the keys that it sets in this recipe."""
        option = STANDARD_OPTIONS[name]
        if name == "reward-weights":  # with --reward, ``translate`` has already returned
            raise ConfigError("reward weights need --reward", where=str(flag), fix=find_advice(name))
        if name == "lora-dropout" and self._is_needless_dropout(flag):
            self.note(f"{flag} is not needed: adapters have no dropout by default")
            return []
        if name == "lora-experts" and not flag.read_switch() and not self._sets_lora_option("experts"):
            return []  # setting the key to false would turn LoRA on
        if name == "reward":
            rewards = format_rewards(flag, self.flags.get("reward-weights"))
            overrides = [self._assign(path, rewards) for path in targets]
        elif name == "text-column" and len(set(flag.words)) > 1:
            overrides = assign_text_columns(flag, targets)
        elif name == "json-schema":
            overrides = [self._assign(path, read_json_schema(flag)) for path in targets]
        elif option.metavar:
            overrides = [self._assign(path, _translate_foreign_values(name, flag)) for path in targets]
        else:  # the option takes no value, so it is a switch
            value = option.on if flag.read_switch() else option.off
            # Merged, so that --lora keeps the rank that the recipe or another flag has given.
            sign = "+" if isinstance(value, dict) else ""
            overrides = [Override.from_value(".".join(path) + sign, value) for path in targets]
        if len(targets) > 1 and not option.is_for_all and targets[0][1] not in jobs:
            raise ConfigError(
                f"{flag.option} matches several jobs",
                where=str(flag),
                got=", ".join(path[1] for path in targets),
                fix=f"choose with --job {targets[0][1]}, or set the value per job: {overrides[0].option}",
            )
        if name == "pp-schedule" and overrides[0].value in ("1f1b", "afab"):
            overrides += self._drop_chunks(targets[0])
        if name == "lora-target-modules":  # the flag also replaces the recipe's own choice of layers
            written = filter(self.outline.is_written, ((*path[:-1], "layers") for path in targets))
            overrides += [Override.from_value(".".join(path), []) for path in written]
        if option.implies and flag.read_switch():
            overrides += self.translate(option.implies, TypedFlag(option.implies), jobs)
        return overrides

    def _drop_chunks(self, schedule: config_values.Path) -> list[Override]:
        """Return an override that resets the recipe's ``chunks_per_rank`` for a non-interleaved schedule."""
        path = (*schedule[:-1], "chunks_per_rank")
        is_typed = any(name.endswith("chunks-per-rank") for name in self.flags)
        return (
            [Override.from_value(".".join(path), 1)] if self.outline.is_written(path) and not is_typed else []
        )

    def _expand(self, key: str, flag: TypedFlag) -> config_values.Path:
        """Expand a short key to its full path. The flag's value is used only in error messages."""
        text = " ".join(flag.words) or "true"
        override = Override(Override.from_value(key, None).path, text, text, is_merge=False)
        return expand_overrides(self.outline.values, [override])[0].path

    def _assign(self, path: config_values.Path, flag: TypedFlag) -> Override:
        """Return the override that gives a flag's value, parsed for the key's type, to the key ``path``."""
        value: Any
        if path[0] == "inputs":
            words = flag.read_words()
            value = list(words) if len(words) > 1 else words[0]
        else:
            key = self.outline.find_key(path)
            parent = self.outline.find_key(path[:-1])
            value = flag.read_value(key.schema if key else _find_item_schema(parent))
        # Messages and the saved command quote the override, so it keeps the user's spelling if it can.
        text = flag.words[0] if flag.words else ""
        is_plain_word = re.fullmatch(r"[\w./][\w./:+*-]*", text)
        if is_plain_word and repr(yaml_values.parse_value(text, "")) == repr(value):
            return Override(path, value, text, is_merge=False)
        return Override.from_value(".".join(path), value)

    def _refuse_unknown(self, name: str, flag: TypedFlag) -> ConfigError:
        """Return the error for an unknown flag, with advice or a spelling correction if there is one."""
        typo_fix = self._find_similar_flag(name, flag)
        fix = find_advice(name, " ".join(flag.words)) or find_hint(name)
        if name == "epochs" and self.outline.select_jobs("size"):
            fix = "--max-epochs N limits the passes over the data; --minutes N or --steps N sets the length"
        if not fix and typo_fix:
            self.corrections[flag] = [typo_fix, *flag.words]
            fix = f"did you mean {replace(flag, name=typo_fix.lstrip('-'))}?"
        usual = [
            usual_flag for usual_flag in list_flags(self.outline) if usual_flag[2:] not in RESOURCE_OPTIONS
        ]
        recipe = self.outline.values.mapping.get("name")
        shown = flag.option
        if flag.python_value:  # the flag was a keyword of a Python call, so show keywords
            shown = repr(flag.name)
            usual = [usual_flag[2:].replace("-", "_") for usual_flag in usual]
            if "--" in find_advice(name):
                fix += ". In Python, --some-flag VALUE is the keyword some_flag=VALUE"
        return ConfigError(
            f"the recipe {recipe} has no option {shown}",
            where=shown,  # without the value, which may be a secret
            expected="" if fix else ", ".join([*usual, "or a resource such as gpus, mem and time"]),
            fix=fix or self._point_to_listings(),
            tag="unknown_flag",
        )

    def _find_similar_flag(self, name: str, flag: TypedFlag) -> str:
        """Return the flag of which ``name`` is probably a typo, or an empty string if there is none."""
        known_flags = [*self.command_options, *list_flags(self.outline)]
        for standard_name, option in STANDARD_OPTIONS.items():
            if self.outline.find_targets(option) or is_computed(self.outline, standard_name, ()):
                known_flags += [f"--{spelling}" for spelling in (standard_name, *option.aliases.split())]
        # The last part of a nested key works as a flag too, but is the second choice.
        key_flags = {f"--{path[-1].replace('_', '-')}" for path in self.outline.keys if len(path) > 3}
        key_flags -= set(known_flags)
        similar = correct_typo(f"--{name}", known_flags) or correct_typo(f"--{name}", key_flags)
        if similar in key_flags and not self._is_unique_key(similar, flag):
            return ""  # the corrected command would be refused too
        return similar

    def _is_unique_key(self, option: str, flag: TypedFlag) -> bool:
        """Return whether a flag that matches the last part of a key matches exactly one key."""
        try:
            self._expand(self._to_key_spelling(option.removeprefix("--")), flag)
        except ConfigError:
            return False
        return True

    def _point_to_listings(self) -> str:
        """Return advice on how to list the options, which is safer than suggesting a similar name."""
        jobs = list(self.outline.select_jobs("training") or self.outline.jobs)
        recipe = shlex.quote(self.recipe or str(self.outline.values.mapping.get("name")))
        usual = f"`tokenmill run {recipe} --help` lists the usual options"
        if len(jobs) == 1:
            return f"{usual}, and `tokenmill fields {recipe} {jobs[0]}` all options of that job"
        return f"{usual}, and `tokenmill fields {recipe} JOB` all options of a job ({', '.join(jobs)})"


def _is_advised_against(name: str, path: config_values.Path) -> bool:
    """Return whether a flag for which there is advice has matched a key nested inside another option."""
    return bool(find_advice(name)) and len(path) > len(("jobs", "JOB", "config", "OPTION"))


def _find_item_schema(parent: OptionKey | None) -> Schema:
    """Return the value schema of a mapping that takes any key, or an empty schema if it is unknown."""
    members = list_members(parent.schema) if parent and parent.is_open else []
    return next(
        (member["additionalProperties"] for member in members if member.get("additionalProperties")), {}
    )


def _translate_foreign_values(name: str, flag: TypedFlag) -> TypedFlag:
    """Translate a flag's values from the spelling of TRL or PEFT into the values that its key takes."""
    items: list[Any]
    if name == "train-tokens":
        return replace(flag, words=(str(read_tokens(flag)),))
    text = " ".join(flag.words)
    translations = _VALUE_TRANSLATIONS.get(name, {})
    if name == "max-grad-norm" and re.fullmatch(r"-?\d+\.?\d*", text) and float(text) <= 0:
        return replace(flag, words=(yaml_values.format_value(NO_CLIPPING, name),))
    if name == "lora-target-modules":
        # In a regular expression, the comma of a repetition such as {1,2} separates nothing.
        parts = (part.strip() for word in flag.read_words() for part in re.split(r",(?!\d*\})", word))
        items = [part for part in parts if part]
    elif name == "report-to" and flag.words == ("none",):
        items = []
    elif text.lower() in translations:
        return replace(flag, words=(translations[text.lower()],))
    else:
        return flag
    return replace(flag, words=(yaml_values.format_value(items, str(flag)),))
