"""Write the data set card: a README.md with the front matter that the Hub and ``datasets`` read.

The publishing jobs call ``write_card`` with a survey of the documents and the history of the jobs that made
them. Each section of the card has one function below that yields its Markdown paragraphs. In paragraphs and
tables, text that comes from a user or a document is escaped.

The keys of the front matter are described at huggingface.co/docs/hub/datasets-cards.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import yaml

from tokenmill.data.flat_tables.parquet import build_schema
from tokenmill.data.formats.column_types import FIXED, describe_type, name_columns
from tokenmill.data.publishing.history import History, PastJob, public_name
from tokenmill.data.publishing.layout import build_glob
from tokenmill.data.publishing.survey import Survey
from tokenmill.operations.funnel import blocks_of
from tokenmill.operations.report_sections.consent import SIGNALS, count_dropped
from tokenmill.run_folder.jobs.job import list_blocks
from tokenmill.run_folder.jobs.ports import is_built_in
from tokenmill.run_folder.masking import Mask
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markdown import escape_markdown, write_table
from tokenmill.storage.hub import HubPath

_MAX_LICENCES = 25
_MAX_REASONS = 3
"""Maximum number of drop reasons that are shown for one block."""
_MAX_LISTED = 24
"""A setting whose list has more values than this is left out of the card."""
_MIN_LANGUAGE_SHARE = 0.01
"""A language is named in the front matter if at least this share of the documents is in it."""
_SIZE_BOUNDS = ("1K", "10K", "100K", "1M", "10M", "100M", "1B", "10B", "100B", "1T")
"""The bounds of the Hub's ``size_categories``, in documents."""
_PLAIN_SETTING = re.compile(r"[\w.+-]{1,32}")
"""Matches a setting's value that is safe to publish: a number or a short word, but no path or prose."""
_PRIVATE_KEY = re.compile(r"secret|password|credential|api_?key|salt|auth|(^|_)(token|host|endpoint)$")
"""Matches the config keys that may hold a secret or a private address."""
_STRUCTURE_KEY = re.compile(r"kind|reader|writer|blocks|(.*_)?(input|port|files|replacements)")
"""Matches the config keys that describe a job's structure and inputs. They are not listed as settings."""
_COLUMN_DESCRIPTIONS = {
    "id": "identifier in the source",
    "text": "the document",
    "url": "its address; empty if unknown",
    "date": "time of the crawl",
    "file": "archive that holds the page",
    "offset": "byte of its record in that archive",
    "encoding": "encoding of the page",
    "language": "predicted language",
    "language_score": "probability of that language",
    "cluster_id": "its cluster of duplicates, if it had any",
    "cluster_size": "documents in its cluster of duplicates",
    "content_kinds": "prose, or any of code, tables, formulas and threads",
    "opt_outs": "opt-outs in headers and meta tags",
    "robots_directives": "restrictions in robots headers and tags",
    "robots_txt_disallows": "AI crawlers that robots.txt disallows",
    "tdm_policy": "address of the terms for mining",
    "licence": "licence that the page declares",
    "licence_urls": "addresses of that licence",
    "linked_licences": "licences that the page only links to",
}
"""Descriptions of the columns of crawled documents. In other documents, these keys may differ in meaning."""


@dataclass(frozen=True, kw_only=True)
class CardFacts:
    """All the information that goes into a data set card."""

    name: str
    """The name of the data set, as it is passed to ``load_dataset``."""
    hub_path: HubPath | None = None
    """Branch and subfolder, if the destination is on the Hub."""
    title: str
    description: str
    licence: str
    split: str
    other_splits: Sequence[str]
    """The other splits that already exist at the destination."""
    paths: Sequence[str] = ()
    """The paths of the data files of all splits."""
    num_files: int
    num_bytes: int
    """Total size of the Parquet files."""
    digest: str
    """A hash of the Parquet files' checksums, so that the card changes whenever the data does."""
    survey: Survey
    history: History


def write_card(facts: CardFacts) -> bytes:
    """Return the contents of the card, README.md.

    The card holds no time of writing, so the same facts give the same bytes.
    """
    sections = {
        "Sources": _sources(facts.history),
        "Funnel": _funnel(facts.history),
        "Opt-outs": _opt_outs(facts),
        "Licences": _licences(facts),
        "Columns": _columns(facts.survey),
        "Steps": _steps(facts.history),
    }
    front_matter = yaml.safe_dump(_front_matter(facts), sort_keys=False, allow_unicode=True)
    parts = [f"---\n{front_matter}---", *_summary(facts)]
    for title, section in sections.items():
        parts += [f"## {title}", *section]
    parts.append(f"Written by tokenmill. Fingerprint of the data: `{facts.digest[:16]}`.")
    return ("\n\n".join(filter(None, parts)) + "\n").encode()


def find_warnings(facts: CardFacts) -> list[str]:
    """Return warnings about documents whose opt-outs are unknown."""
    totals = facts.survey.counts["total"]
    num_documents = totals["documents"]
    has_robots_filter = any(
        "robots_txt/documents_in" in step.counters for step in facts.history.steps.values()
    )
    robots_warning = (
        "No record of robots.txt is known"
        if has_robots_filter or totals["with_robots_txt"]
        else "robots.txt was not consulted"
    )
    num_unexamined = num_documents - totals["examined"]
    count_by_warning = {
        "No HTTP headers or meta tags are recorded, so opt-outs are unknown": num_unexamined,
        robots_warning: num_documents - totals["with_robots_txt"],
    }
    all_documents = units.counted(num_documents, "document")
    return [
        f"{warning} for {count:,} of the {all_documents}."
        for warning, count in count_by_warning.items()
        if count
    ]


def _front_matter(facts: CardFacts) -> dict[str, Any]:
    """Return the fields of the card's YAML front matter, without the empty ones."""
    counts = facts.survey.counts
    num_documents = counts["total"]["documents"]
    data_files = [
        {"split": split, "path": build_glob(split, facts.paths)}
        for split in (facts.split, *facts.other_splits)
    ]
    fields = {
        "pretty_name": " ".join(facts.title.split()),
        "license": facts.licence,
        "language": _list_language_codes(counts["language"], num_documents),
        "task_categories": ["text-generation"],
        "size_categories": [_name_size_category(num_documents)],
        "tags": ["tokenmill"],
        "configs": [{"config_name": "default", "data_files": data_files}],
    }
    return {key: value for key, value in fields.items() if value}


def _list_language_codes(language_counts: Counter[str], num_documents: int) -> list[str]:
    """Return the codes of the documents' common languages, without scripts or regions."""
    min_count = _MIN_LANGUAGE_SHARE * num_documents
    labels = [label for label, count in language_counts.most_common() if count >= min_count]
    matches = (re.fullmatch(r"([a-z]{2,3})([_-]\w+)?", label) for label in labels)
    return list(dict.fromkeys(match[1] for match in matches if match))


def _name_size_category(num_documents: int) -> str:
    """Return the Hub's size category for a number of documents. Four digits give ``1K<n<10K``."""
    upper_index = min(len(str(num_documents)) - 3, len(_SIZE_BOUNDS) - 1)
    if upper_index <= 0:
        return "n<1K"
    return f"{_SIZE_BOUNDS[upper_index - 1]}<n<{_SIZE_BOUNDS[upper_index]}"


def _summary(facts: CardFacts) -> Iterator[str]:
    """Yield the card's title, description, size and loading example."""
    total = facts.survey.counts["total"]
    yield f"# {escape_markdown(facts.title)}"
    yield from map(escape_markdown, facts.description.split("\n\n"))
    yield (
        f"{units.counted(total['documents'], 'document')} with {units.size(total['bytes'])} of text, in "
        f"{units.counted(facts.num_files, 'Parquet file')} of {units.size(facts.num_bytes)}."
    )
    if facts.other_splits:
        yield escape_markdown(
            f"This card describes the split {facts.split}, not {', '.join(facts.other_splits)}."
        )
    yield (
        "```python\nfrom datasets import load_dataset\n\n"
        f"documents = load_dataset({_load_arguments(facts)}, split={facts.split!r}, streaming=True)\n```"
    )


def _load_arguments(facts: CardFacts) -> str:
    """Return the arguments of ``load_dataset`` that say where the files are."""
    hub_path = facts.hub_path
    if hub_path and hub_path.path:
        # Given only the repository's name, ``datasets`` would read the card at the repository's root, which
        # describes other data than this subfolder.
        files = {facts.split: f"{hub_path.url}/{build_glob(facts.split, facts.paths)}"}
        return f"'parquet', data_files={files!r}"
    if hub_path and hub_path.revision:
        return f"{facts.name!r}, revision={hub_path.revision!r}"
    return repr(facts.name)


def _sources(history: History) -> Iterator[str]:
    """Yield the section that lists the input files from which the documents were first read."""
    rows = [
        (_mask_name(origin.name, history), origin.num_files, units.size(origin.num_bytes))
        for origin in history.origins
    ]
    yield write_table(("source", "files", "size"), "lrr", rows)
    if history.lost:
        yield escape_markdown(
            f"Nothing is known before the job {', '.join(sorted(set(history.lost)))}: its run is gone."
        )


def _mask_name(name: str, history: History) -> str:
    """Hide the personal data in an input's name, such as that of a mailbox, if the documents have lost it."""
    has_pii_block = any(list_blocks(step.config, "pii") for step in history.steps.values())
    is_public_already = "hf://" in name  # its revision follows an @
    return Mask().text(name) if has_pii_block and not is_public_already else name


def _funnel(history: History) -> Iterator[str]:
    """Yield the section that shows how many documents each block received and kept."""
    document_steps = [step for step in history.steps.values() if step.port]  # the documents passed through
    rows = []
    for step in document_steps:
        for block in blocks_of(step.counters, step.config):
            num_in = int(block["documents_in"])
            num_out = int(block["documents"])
            reasons = ", ".join(f"{reason} {count:,}" for reason, count in block["dropped"][:_MAX_REASONS])
            rows.append((step.name, block["name"], num_in, num_out, _share(num_out, num_in), reasons))
    columns = ("job", "block", "in", "out", "kept", "main reasons for dropping")
    yield write_table(columns, "llrrrl", rows) or "No filtering is on record."

    # Add what the table does not show: removals, missing steps, and outputs other than the kept documents.
    if history.has_removals:
        yield "Further documents were removed on request. They are not in this data set."
    has_pii_step = any(
        "pii/documents_in" in step.counters and step.port == "documents" for step in document_steps
    )
    if not has_pii_step:
        yield "**No removal of personal data (PII) is on record.**"
    for step in history.steps.values():
        if step.kind.role == "benchmark_index" and set(step.inputs.values()) == {"none"}:
            yield escape_markdown(
                f"The recipe {step.recipe} was given no benchmarks, so it decontaminated nothing."
            )
    for step in document_steps:
        if step.port != "documents":
            yield escape_markdown(f"Of the job {step.name} the output {step.port} was taken.")


def _opt_outs(facts: CardFacts) -> Iterator[str]:
    """Yield the section that counts removed and published documents for each opt-out signal."""
    counts = facts.survey.counts
    steps = [step for step in facts.history.steps.values() if step.port == "documents"]
    if num_opted_out := facts.survey.counts["total"]["opted_out"]:
        all_documents = units.counted(facts.survey.counts["total"]["documents"], "document")
        yield f"**An opt-out was recorded and not honoured for {num_opted_out:,} of the {all_documents}.**"
    yield from (f"**{warning}**" for warning in find_warnings(facts))
    rows = []
    for signal, label in SIGNALS.items():
        num_removed = sum(count_dropped(step.counters, signal) for step in steps)
        num_examined = counts["total"]["with_robots_txt" if signal == "robots_txt" else "examined"]
        num_published = counts["opt_outs"][signal] if num_examined else "unknown"
        rows.append((label, num_removed if steps else "unknown", num_examined, num_published))
    yield write_table(
        ("signal", "removed for it", "published and checked", "published despite it"), "lrrr", rows
    )
    yield (
        "Signals are those of the time of the crawl. Terms of use in prose, `/.well-known/tdmrep.json` and "
        "`ai.txt` were not read."
    )


def _licences(facts: CardFacts) -> Iterator[str]:
    """Yield the section that states the collection's licence, and counts the documents' licences."""
    counts: Counter[str] = facts.survey.counts["licence"]
    stated = (
        f"The collection is under {escape_markdown(facts.licence)}."
        if facts.licence
        else "The collection states no licence."
    )
    yield f"{stated} The texts stay under the terms of their owners; what they declare was not verified."
    shown = counts.most_common(_MAX_LICENCES)
    num_not_shown = counts.total() - sum(count for _, count in shown)
    if num_not_shown:
        shown.append((f"{len(counts) - len(shown):,} more", num_not_shown))
    rows = [(name, count, _share(count, counts.total())) for name, count in shown]
    yield write_table(("licence", "documents", "share"), "lrr", rows)


def _columns(survey: Survey) -> Iterator[str]:
    """Yield the table of the data set's columns, with their types and shares of non-null values."""
    total = survey.counts["total"]["documents"]
    # The descriptions apply to crawled documents, which are those that were examined for opt-outs.
    meanings = _COLUMN_DESCRIPTIONS if survey.counts["total"]["examined"] else {}
    # Each item of ``columns`` is a key in the survey's counts, the column's name and its type.
    if survey.keeps_columns:
        rows = []
        columns = [
            (field.name, field.name, str(field.type)) for field in build_schema(survey.table.make_plan())
        ]
    else:
        rows = [(name, "string", _share(total, total), _COLUMN_DESCRIPTIONS[name]) for name in FIXED]
        types = survey.types
        columns = [(key, name, describe_type(types[key])) for key, name in name_columns(types).items()]
    for key, name, column_type in columns:
        rows.append((name, column_type, _share(survey.counts["filled"][key], total), meanings.get(name, "")))
    yield write_table(("column", "type", "not null", "meaning"), "llrl", rows)


def _steps(history: History) -> Iterator[str]:
    """Yield the section that lists the jobs that made the data set, with their inputs and settings."""
    steps = history.steps.values()
    if not steps:
        yield "The documents were given as files, so the steps that made them are unknown."
        return
    made_by = dict.fromkeys(f"the recipe {step.recipe} of tokenmill {step.version}" for step in steps)
    yield escape_markdown(
        f"Made by {' and '.join(made_by)}. Paths and longer texts among the settings are left out."
    )
    yield write_table(
        ("job", "step", "inputs and settings"),
        "lll",
        [row for step in steps for row in _step_rows(step, history)],
    )


def _step_rows(step: PastJob, history: History) -> Iterator[tuple[str, str, str]]:
    """Yield the table rows (job, step, settings) for one job and for each of its blocks."""
    blocks = [block for block in step.config.get("blocks") or () if isinstance(block, Mapping)]
    settings = [f"{name}: {_mask_name(label, history)}" for name, label in step.inputs.items()]
    # The options of custom code are left out, because they may hold anything, such as an API key.
    if is_built_in(step.entry):
        settings += _settings(step.config)
    if settings or not blocks:
        action = "read" if blocks else ".".join(step.entry.split(".")[-2:])
        yield step.name, action, "; ".join(settings)
    for block in blocks:
        kind = str(block.get("function") or block.get("kind"))
        is_custom = "." in kind
        yield step.name, kind, "" if is_custom else "; ".join(_settings(block))


def _settings(config: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield ``key: value`` for each setting of a config that is safe to publish."""
    for key, value in config.items():
        is_uninformative = value in (None, "", [], key)
        if is_uninformative or _STRUCTURE_KEY.fullmatch(key) or _PRIVATE_KEY.search(key.lower()):
            continue
        items = value if isinstance(value, list) else [value]
        if isinstance(value, Mapping):
            yield from _settings(value, f"{prefix}{key}.")
        elif key.endswith("_path") and not str(value).startswith("input:"):
            yield f"{prefix}{key}: {public_name(str(value))}"
        elif len(items) <= _MAX_LISTED and all(map(_is_plain, items)):
            yield f"{prefix}{key}: {', '.join(map(str, items))}"


def _is_plain(value: object) -> bool:
    """Return whether a setting's value is a number, a short word, or a list of such values."""
    if isinstance(value, list):
        return all(map(_is_plain, value))
    return bool(_PLAIN_SETTING.fullmatch(str(value)))


def _share(part: int, whole: int) -> str:
    return f"{part / whole:.1%}" if whole else "–"
