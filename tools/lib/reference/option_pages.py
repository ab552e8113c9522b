"""The pages with the options of recipes, sites, blocks and entries, from the schemas.

Each config class has one table, on the first page that needs it. All other uses link to that table.
"""

import json
import re
import typing
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tools.lib.reference.markdown import format_code, format_table, format_text, join_blocks
from tools.lib.reference.shared_options import OptionGroup, OptionTables, Row

from tokenmill.cli.editing.docstrings import summarize
from tokenmill.cli.editing.keys import describe_type, format_default
from tokenmill.config.values import load_entry
from tokenmill.data.builtin_blocks import BLOCKS, BlockConfig
from tokenmill.recipes.flags.key_schema import Schema

_LEGEND = "A key without a default must be given."
_INTRODUCTIONS = {
    "recipes.md": "# Recipe options\n\nThe keys of a recipe. The `config` of a job has the options of its "
    "[entry](entries.md).\n`tokenmill fields RECIPE JOB` prints them with a recipe's values.",
    "sites.md": "# Site options\n\nThe keys of the file that describes [your cluster](../guide/slurm.md).\n"
    "`tokenmill site NAME` prints the values of a site.",
    "blocks.md": "# Block options\n\nThe items of `blocks` in a [pipeline](filtering.md), by their `kind`.\n"
    f"`tokenmill fields KIND` prints the same. {_LEGEND}",
    "entries.md": "# Entry options\n\nThe functions that a job names as its `entry`, and the keys of their "
    f"`config`.\n`tokenmill fields ENTRY` prints the same. {_LEGEND}",
}
_HEAD = ("key", "type", "default", "meaning")
_GROUPS = {
    "entries.md": (
        OptionGroup("Compute options", "TrainerConfig", ("triton",)),
        OptionGroup("Training loop options", "TrainerConfig", ("optimizer",)),
        OptionGroup("Alignment options", "OfflineConfig", ("nf4",)),
        OptionGroup("Fine-tuning options", "OfflineConfig", ("lora",)),
        OptionGroup("Learning rate decay options", "OfflineConfig", ("min_ratio",)),
        OptionGroup("Batch options of SFT and DPO", "OfflineConfig", ("batch_sequences",)),
        OptionGroup("Sampling and scoring options", "OnPolicyConfig", ("rewards",)),
        OptionGroup("Options of every reward", "ModelReward", ("weight",)),
        OptionGroup("Options of every environment", "CustomAgent", ("weight",)),
    )
}
_MAX_LINKS = 10
"""A key that takes more classes than this links to their page."""
_MAX_DEFAULT_CHARACTERS = 80


@dataclass(frozen=True)
class _Section:
    """The place of a config class in the reference."""

    page: str
    heading: str
    text: str


def format_option_pages(recipe: Schema, site: Schema, entries: Mapping[str, type[Any]]) -> dict[str, str]:
    """Return the text of each page by its file's name."""
    pages = _Pages(site["definitions"] | recipe["definitions"])
    pages.add_classes_of(recipe, "recipes.md")
    pages.add_classes_of(site, "sites.md")
    for cls in sorted(typing.get_args(BlockConfig), key=lambda cls: cls.kind):
        pages.add(cls.__name__, _Section("blocks.md", cls.kind, format_text(summarize(BLOCKS[cls]))))
    shown = {name: cls.__name__ for name, cls in entries.items() if not name.startswith("tokenmill.testing.")}
    for name in shown.values():
        pages.add_class(name, "entries.md")
    first = {
        "recipes.md": format_table(_HEAD, pages.list_rows(recipe, "recipes.md")),
        "sites.md": format_table(_HEAD, pages.list_rows(site, "sites.md")),
        "entries.md": join_blocks(*_format_entries(shown, pages)),
    }
    return {
        page: join_blocks(introduction, first.get(page, ""), *pages.format_sections(page))
        for page, introduction in _INTRODUCTIONS.items()
    }


class _Pages:
    """The sections of all pages, by the name of their config class."""

    def __init__(self, definitions: Schema) -> None:
        self._classes = {name: each for name, each in definitions.items() if "properties" in each}
        self._sections: dict[str, _Section] = {}

    def add(self, name: str, section: _Section) -> None:
        if name not in self._sections:
            self._sections[name] = section
            self.add_classes_of(self._classes[name], section.page)

    def add_class(self, name: str, page: str) -> None:
        self.add(name, _Section(page, name, format_text(self._classes[name]["description"])))

    def add_classes_of(self, schema: Schema, page: str) -> None:
        for name in self._find_classes(schema["properties"]):
            self.add_class(name, page)

    def format_link(self, name: str, page: str) -> str:
        section = self._sections[name]
        return (
            f"[{section.heading}]({'' if section.page == page else section.page}#{section.heading.lower()})"
        )

    def format_sections(self, page: str) -> Iterator[str]:
        sections = {name: section for name, section in self._sections.items() if section.page == page}
        rows = {name: self.list_rows(self._classes[name], page) for name in sections}
        tables = OptionTables(_HEAD, rows, _GROUPS.get(page, ()))
        for name, section in sections.items():
            table = tables.format_own(name) or "It has no options."
            yield join_blocks(f"## {section.heading}", section.text, table)
        yield from tables.format_shared()

    def list_rows(self, schema: Schema, page: str) -> list[Row]:
        rows: list[Row] = []
        for name, key in schema["properties"].items():
            if "doNotSuggest" in key or (name, page) == ("kind", "blocks.md"):
                continue
            default = format_default(key)
            if len(default) > _MAX_DEFAULT_CHARACTERS:
                default = default[:_MAX_DEFAULT_CHARACTERS] + "..."
            kind = "[an entry](entries.md)" if name == "entry" else self._format_type(key, page)
            rows.append((f"`{name}`", kind, format_code(default), format_text(key.get("description", ""))))
        return rows

    def _format_type(self, key: Schema, page: str) -> str:
        text = format_text(describe_type(key).replace(" | ", ", "))
        links = {name: self.format_link(name, page) for name in self._find_classes(key)}
        if len(links) > _MAX_LINKS and {self._sections[name].page for name in links} == {"blocks.md"}:
            return text.replace("{kind: ...}", "[blocks](blocks.md)")
        text = re.sub(r"\w+", lambda word: links.get(word[0], word[0]), text)
        return text.replace("{kind: ...}", ", ".join(links.values()) or "`{kind: YOUR.CLASS}`")

    def _find_classes(self, schema: Schema) -> list[str]:
        names = re.findall(r'"#/definitions/([\w.]+)"', json.dumps(schema))
        return [name for name in dict.fromkeys(names) if name in self._classes]


def _format_entries(entries: Mapping[str, str], pages: _Pages) -> Iterator[str]:
    """Yield a table of the entries of each package."""
    rows = defaultdict(list)
    for entry, name in entries.items():
        purpose = format_text(summarize(load_entry(entry)[0]))
        rows[entry.split(".")[1]].append((f"`{entry}`", pages.format_link(name, "entries.md"), purpose))
    for package, table in rows.items():
        yield join_blocks(f"## Entries: {package}", format_table(["entry", "config", "purpose"], table))
