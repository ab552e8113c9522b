"""Write the draft of a training-content summary in Markdown, for ``tokenmill training-summary``.

The sections and their numbers follow the European Commission's template, but the wording of the questions is
ours. ``write_summary`` lists the sections, each with the function that yields its paragraphs from the facts
that ``collect_facts`` has counted. Empty paragraphs are dropped. Text from a user or a document is escaped.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill.api.training_summary.facts import find_size_band
from tokenmill.api.training_summary.tally import GAPS
from tokenmill.operations.report_sections.consent import SIGNALS
from tokenmill.run_folder.reporting.markdown import escape_markdown, write_table
from tokenmill.run_folder.reporting.units import counted

OPEN = "**[OPEN]**"
"""Marks a question that only the model's provider can answer."""
_MAX_DOMAINS = 1000
_MAX_LANGUAGES = 30
_MAX_LICENCES = 10
_MIN_LARGE_SHARE = 0.03
"""A public data set counts as large above this share of the tokens of all public data sets."""
_EU_LANGUAGES = {
    **{"bg bul": "Bulgarian", "hr hrv": "Croatian", "cs ces": "Czech", "da dan": "Danish", "nl nld": "Dutch"},
    **{"en eng": "English", "et est ekk": "Estonian", "fi fin": "Finnish", "fr fra": "French"},
    **{"de deu": "German", "el ell": "Greek", "hu hun": "Hungarian", "ga gle": "Irish", "it ita": "Italian"},
    **{"lv lav lvs": "Latvian", "lt lit": "Lithuanian", "mt mlt": "Maltese", "pl pol": "Polish"},
    **{"pt por": "Portuguese", "ro ron": "Romanian", "sk slk": "Slovak", "sl slv": "Slovenian"},
    **{"es spa": "Spanish", "sv swe": "Swedish"},
}
"""The Union's 24 official languages, which the template emphasizes, by their ISO 639 codes."""
_EU_NAMES = {code: name for codes, name in _EU_LANGUAGES.items() for code in codes.split()}
_Facts = Mapping[str, Any]


def write_summary(facts: _Facts) -> str:
    """Return the Markdown draft of the summary, given the result of ``collect_facts``."""
    sections = {
        "## 1. General information": (),
        "### 1.1 Provider identification": _ask(
            "Name and contact details of the provider", "Authorised representative, if outside the Union"
        ),
        "### 1.2 Model identification": _describe_model(facts),
        "### 1.3 Modalities, overall training data size and other characteristics": _describe_size(facts),
        "## 2. List of data sources": _describe_sources(facts),
        "### 2.1 Publicly available datasets": _describe_public(facts),
        "### 2.2 Private non-publicly available datasets obtained from third parties": _ask(
            "2.2.1 Datasets licensed commercially from rightsholders", "2.2.2 Other private datasets"
        ),
        "### 2.3 Data crawled and scraped from online sources": _describe_crawled(facts),
        "### 2.4 User data": _ask("Data from users of the model, or of the provider's other services"),
        "### 2.5 Synthetic data": _describe_synthetic(facts),
        "### 2.6 Other sources of data": _ask(
            "Other sources, such as digitised media or commissioned labels"
        ),
        "## 3. Data processing aspects": (),
        "### 3.1 Respect of reservation of rights from text and data mining": _describe_opt_outs(facts),
        "### 3.2 Removal of illegal content": _describe_illegal(facts),
        "### 3.3 Other information": _describe_other(facts),
    }
    parts = [
        "# Public summary of training content (draft)",
        "Drafted for Article 53(1)(d) of Regulation (EU) 2024/1689 (AI Act), in the order of the European "
        f"Commission's template. tokenmill {facts['tokenmill']} counted the figures from the records of the "
        f"training runs. {OPEN} marks what only the provider knows. This is not legal advice.",
        *_ask("Version of the summary, and date of its last update"),
    ]
    for title, section in sections.items():
        parts += [title, *section]
    return "\n\n".join(filter(None, parts)) + "\n"


def _ask(*questions: str) -> list[str]:
    """Return a paragraph that lists questions, each marked as open for the provider."""
    return ["\n".join(f"- {question}: {OPEN}" for question in questions)]


def _format_share(part: int, total: int) -> str:
    if not total:
        return "–"
    if 0 < part < total and not 0.001 <= part / total <= 0.999:  # rounding must not claim all or nothing
        return "under 0.1%" if 2 * part < total else "over 99.9%"
    return f"{part / total:.1%}"


def _or_unknown(count: int | None) -> int | str:
    return "unknown" if count is None else count


def _name_dataset(dataset: _Facts) -> str:
    return f"generated from {dataset['name']}" if dataset["generators"] else str(dataset["name"])


def _format_month(month: str) -> str:
    return f"{month[5:]}/{month[:4]}"


def _describe_period(dataset: _Facts) -> str:
    """Describe the range of months in which a data set's documents are dated, and its undated share."""
    months = [_format_month(month) for month in dataset["months"] if month]
    if not months:
        return "not known"
    period = months[0] if len(months) == 1 else f"{months[0]} to {months[-1]}"
    undated = dataset["months"].get("", 0)
    return f"{period}; {_format_share(undated, dataset['tokens'])} undated" if undated else period


def _describe_model(facts: _Facts) -> Iterator[str]:
    yield from _ask("Versioned name of the model", "Date of its placement on the Union market")
    if facts["external_models"]:
        names = escape_markdown("; ".join(facts["external_models"]))
        yield (
            f"Model dependencies: it is a modification of **{names}**. "
            "That model's training data is unknown here, and is not included in any figure below."
        )
        yield from _ask("Published name of that model, and a link to its summary")
    else:
        yield "Model dependencies: none. It was trained from random weights."
    yield escape_markdown(
        f"The model comes from the job {facts['job']} in the run {facts['run']}. Its training stages:"
    )
    rows = []
    for stage in facts["stages"]:
        stage_cells = (
            stage["method"],
            f"{stage['run']}: {stage['job']}",
            f"{stage['first_step']:,} to {stage['last_step']:,}",
        )
        for stage_input in stage["inputs"] or [{"name": "", "tokens": None, "epochs": None}]:
            epochs = "unknown" if stage_input["epochs"] is None else f"{stage_input['epochs']:,.3g}"
            rows.append((*stage_cells, stage_input["name"], _or_unknown(stage_input["tokens"]), epochs))
    yield write_table(("stage", "run and job", "steps", "input", "tokens read", "epochs"), "llllrr", rows)


def _describe_size(facts: _Facts) -> Iterator[str]:
    lines = [
        "- Modality: text",
        f"- Size: {_describe_amount(facts)}.",
        f"- Latest date of collection: {_describe_latest_date(facts)}. When the data was obtained, and "
        f"whether training continues on newer data: {OPEN}",
        *_ask("Types of content, such as news, fiction or source code", "Regional or demographic traits"),
    ]
    yield "\n".join(lines)
    yield "Languages, according to the documents' metadata:"
    yield write_table(
        ("language", "official in the EU", "tokens read", "share"), "llrr", _list_languages(facts)
    )
    if count := facts["code_tokens"]:
        share = _format_share(count, facts["tokens"])
        yield f"Source code has {counted(count, 'token')} ({share}) in addition."
    yield (
        "A token is counted each time that it was read in a training step that led to this model. Padding, "
        "held-out text and steps that were rolled back or left out do not count."
    )
    limits = [
        f"{counted(count, 'token')} ({_format_share(count, facts['tokens'])}) {GAPS[gap]}."
        for gap, count in facts["gaps"].items()
    ]
    if limits or facts["notes"]:
        yield "Limitations of these counts (unknown amounts were not estimated):"
        yield "\n".join(f"- {escape_markdown(text)}" for text in [*limits, *facts["notes"]])


def _describe_amount(facts: _Facts) -> str:
    """Describe the template's size band, and the tokens and documents that training read."""
    distinct_tokens = facts["distinct_tokens"]
    text = f"**{facts['size_band']}**. The training read {counted(facts['tokens'], 'token')}"
    if distinct_tokens not in (None, facts["tokens"]):
        text += f", or {distinct_tokens:,} without repetitions"
        if find_size_band(distinct_tokens) != facts["size_band"]:
            text += f" (which would be {find_size_band(distinct_tokens)})"
    if facts["documents"] is not None:
        text += f", from {facts['documents']:,} documents and examples"
    return text


def _describe_latest_date(facts: _Facts) -> str:
    """Describe the latest month in the documents, and the share of tokens without a date."""
    months = [month for month in facts["months"] if month]
    if not months:
        return "no document has a date"
    text = f"{_format_month(months[-1])} is the latest in the documents"
    if undated_tokens := facts["months"].get(""):
        text += f", but {_format_share(undated_tokens, facts['tokens'])} of the tokens have no date"
    return text


def _list_languages(facts: _Facts) -> list[Sequence[object]]:
    """Return the rows of the language table: frequent languages, EU languages, all others, and unknown."""
    known_languages = [(code, count) for code, count in facts["languages"].items() if code]
    rows = []
    other_counts = []
    for position, (code, count) in enumerate(known_languages):
        base_code = code.lower().replace("-", "_").partition("_")[0]  # without a region or script
        eu_name = _EU_NAMES.get(base_code, "")
        if eu_name or position < _MAX_LANGUAGES:
            rows.append((code, eu_name, count))
        else:
            other_counts.append(count)
    rows.append((f"{len(other_counts):,} more", "", sum(other_counts)))
    rows.append(("unknown", "", facts["languages"].get("", 0)))
    return [
        (code, eu_name, count, _format_share(count, facts["tokens"]))
        for code, eu_name, count in rows
        if count
    ]


def _describe_sources(facts: _Facts) -> Iterator[str]:
    rows = [
        (
            _name_dataset(dataset),
            dataset["section"] or "[OPEN]",
            dataset["tokens"],
            _format_share(dataset["tokens"], facts["tokens"]),
            _or_unknown(dataset["documents"]),
            _describe_period(dataset),
        )
        for dataset in facts["datasets"]
    ]
    yield write_table(("source", "section", "tokens read", "share", "documents", "dates"), "llrrrl", rows)
    # Each data set maps its inputs to their sections, which may differ if one job read them together.
    inputs_of_mixed_datasets = [
        dataset["inputs"] for dataset in facts["datasets"] if len(set(dataset["inputs"].values())) > 1
    ]
    if inputs_of_mixed_datasets:
        yield "One job read these sources together with others, so only the sum of their tokens is known:"
        section_by_input = {
            name: section or "[OPEN]"
            for inputs in inputs_of_mixed_datasets
            for name, section in inputs.items()
        }
        yield write_table(("source", "section"), "ll", list(section_by_input.items()))
    if not all(dataset["section"] for dataset in facts["datasets"]):
        yield f"{OPEN} The records do not show how some sources were obtained. Assign each to a section."


def _list_mixed_public(facts: _Facts) -> list[str]:
    """Return the public collections whose tokens and domains cannot be separated from other sources'."""
    inputs_of_other_datasets = [
        dataset["inputs"] for dataset in facts["datasets"] if dataset["section"] != "2.1"
    ]
    return list(
        {
            name: None
            for inputs in inputs_of_other_datasets
            for name, section in inputs.items()
            if section == "2.1"
        }
    )


def _describe_public(facts: _Facts) -> Iterator[str]:
    public = [dataset for dataset in facts["datasets"] if dataset["section"] == "2.1"]
    inseparable_names = _list_mixed_public(facts)
    if not public and not inseparable_names:
        yield f"No source has the name of a public collection. Whether any source is public: {OPEN}"
        return
    sizes = [dataset["distinct_tokens"] or dataset["tokens"] for dataset in public]
    rows = [
        (
            dataset["name"],
            _format_share(size, sum(sizes)),
            "yes" if size > _MIN_LARGE_SHARE * sum(sizes) else "no",
        )
        for dataset, size in zip(public, sizes, strict=True)
    ]
    if inseparable_names:  # their tokens belong in the total but are unknown, so no share can be computed
        rows = [
            (name, "unknown", "[OPEN]")
            for name in dict.fromkeys([*(row[0] for row in rows), *inseparable_names])
        ]
    yield (
        "These sources of text have the names of public collections. "
        "A source with more than 3% of their tokens counts as large."
    )
    yield write_table(("source", "share without repetitions", "large"), "lrl", rows)
    yield from _ask(
        "Confirm that each is public, since a data set on the Hub may be private",
        "A link to each large data set, and how its parts were selected; a description of the others",
    )
    if facts["domains_of_public_datasets"]["num_domains"]:
        yield "The template does not ask for the domains of public data sets; they may be given voluntarily."
        yield from _describe_domains(facts["domains_of_public_datasets"], is_sme=facts["is_sme"])


def _describe_crawled(facts: _Facts) -> Iterator[str]:
    yield from _ask(
        "Whether the provider, or a third party on its behalf, has crawled any data",
        "Names, purposes and behaviour of the crawlers, and the period of collection",
        "Types of content and of websites",
    )
    domains = facts["domains"]
    if domains["num_domains"]:
        yield "These domains come from all sources outside section 2.1, regardless of who crawled them."
        if inseparable_names := _list_mixed_public(facts):
            names = escape_markdown("; ".join(inseparable_names))
            yield (
                f"{OPEN} **They include the domains of {names}, which belong to "
                "section 2.1** but cannot be separated from those of the sources that one job read with them."
            )
        yield from _describe_domains(domains, is_sme=facts["is_sme"])
    else:
        yield "No domain is known for the sources outside section 2.1."
    public_tokens = facts["domains_of_public_datasets"]["tokens"]
    if tokens_without_domain := facts["tokens"] - domains["tokens"] - public_tokens:
        share = _format_share(tokens_without_domain, facts["tokens"])
        yield f"No domain is known for {counted(tokens_without_domain, 'token')}, {share} of all."


def _describe_domains(domains: _Facts, *, is_sme: bool) -> Iterator[str]:
    rule = "the top 5% or 1,000, whichever is fewer, as for an SME" if is_sme else "the top 10%"
    largest = domains["largest"]
    yield (
        f"The training read {counted(domains['tokens'], 'token')} of "
        f"{counted(domains['num_domains'], 'domain')}. "
        f"The template's rule, {rule}, selects {domains['num_asked']:,}. By tokens read:"
    )
    rows = [(name, count, _format_share(count, domains["tokens"])) for name, count in largest.items()]
    yield write_table(("domain", "tokens read", "share"), "lrr", rows[:_MAX_DOMAINS])
    if len(rows) > _MAX_DOMAINS:
        yield (
            f"{OPEN} Only {_MAX_DOMAINS:,} of {len(rows):,} are shown. Link to a file with all domains; "
            "`tokenmill training-summary --quiet` prints them."
        )


def _describe_synthetic(facts: _Facts) -> Iterator[str]:
    rows: list[Sequence[object]] = [
        (", ".join(dataset["generators"]), f"wrote text from {dataset['name']}", dataset["tokens"])
        for dataset in facts["datasets"]
        if dataset["generators"]
    ]
    rows += [
        (teacher["model"], f"{teacher['role']} in the job {stage['job']}", "not counted")
        for stage in facts["stages"]
        for teacher in stage["teachers"]
    ]
    yield write_table(("model", "part", "tokens read"), "llr", rows) or "No job on record has generated data."
    questions = ["Whether a source that was given as files was generated by or for the provider"]
    if rows:
        questions.append("For each model a link to its summary, or a description if it is not on the market")
    yield from _ask(*questions)


def _warn_of_unprotected(text: str, facts: _Facts, measure: str) -> str:
    """Return a bold warning that names the inputs which did not pass one kind of filter or check.

    Returns "" if there are no such inputs.
    """
    names = facts["without_measure"][measure]
    return f"**{text}: {escape_markdown('; '.join(names))}.**" if names else ""


def _build_job_cells(row: _Facts) -> tuple[str, str]:
    """Return the table cells "source" and "run and job" for a filter or an opt-out signal."""
    return "; ".join(row["sources"]), f"{row['run']}: {row['job']}"


def _describe_opt_outs(facts: _Facts) -> Iterator[str]:
    yield from _ask(
        "Whether the provider has signed the Code of Practice for general-purpose AI models",
        "Opt-outs that crawlers and third parties honoured during the collection",
    )
    datasets = facts["datasets"]
    signals = [row for dataset in datasets for row in dataset["honoured_opt_outs"]]
    if signals:
        yield _warn_of_unprotected("No job on record checked for opt-outs in", facts, "opt_outs")
        yield "Documents with these signals were dropped before the training:"
        rows = [
            (*_build_job_cells(row), SIGNALS[row["signal"]], row["dropped"], row["kept_unchecked"])
            for row in signals
        ]
        yield write_table(("source", "run and job", "signal", "dropped", "kept unchecked"), "lllrr", rows)
        if any(row["signal"] == "robots_txt" for row in signals):
            yield _warn_of_unprotected("robots.txt was not checked for", facts, "robots_txt")
        else:
            yield "**robots.txt was not checked.**"
    else:
        yield "**No opt-outs were honoured in preparing this data: no job on record checked for them.**"
    total = facts["tokens"]
    tokens_without_metadata = sum(facts["gaps"].values())
    lines = [
        f"- HTTP headers and meta tags are on record for {_format_share(facts['examined_tokens'], total)}.",
        f"- The site's robots.txt is on record for {_format_share(facts['tokens_with_robots_txt'], total)}.",
    ]
    if count := facts["opted_out_tokens"]:
        share = _format_share(count, total)
        lines.append(f"- **{counted(count, 'token')} ({share}) are from pages that had opted out.**")
    elif facts["examined_tokens"] or facts["tokens_with_robots_txt"]:
        lines.append("- None of those records holds an opt-out.")
    if tokens_without_metadata:
        share = _format_share(tokens_without_metadata, total)
        lines.append(f"- For {share} no metadata is available; see section 1.3.")
    yield "Of the tokens that the training read:"
    yield "\n".join(lines)
    yield "Terms of use in prose, `/.well-known/tdmrep.json` and `ai.txt` were not read."


def _list_filters(facts: _Facts, purpose: str) -> str:
    """Return a table of the filters with the given purpose, or "" if there are none."""
    rows = [
        (
            *_build_job_cells(row),
            row["description"],
            _or_unknown(row["documents"]),
            _or_unknown(row["dropped"]),
        )
        for dataset in facts["datasets"]
        for row in dataset["filters"]
        if row["purpose"] == purpose
    ]
    return write_table(("source", "run and job", "filter", "documents", "dropped"), "lllrr", rows)


def _describe_illegal(facts: _Facts) -> Iterator[str]:
    table = _list_filters(facts, "illegal_content")
    yield table or "**No filter against illegal content is on record.**"
    if table:
        yield _warn_of_unprotected("No such filter is on record for", facts, "illegal_content")
    if unclassified_table := _list_filters(facts, "unknown"):
        yield f"{OPEN} The purpose of these filters is not on record. Keep those against illegal content:"
        yield unclassified_table
    yield from _ask("What the lists cover, and measures that were taken elsewhere")


def _describe_other(facts: _Facts) -> Iterator[str]:
    yield from _describe_removals(facts)
    yield from _describe_personal_data(facts)
    yield from _describe_licences(facts)


def _describe_removals(facts: _Facts) -> Iterator[str]:
    yield "#### Removals"
    # A removal with an ``origin`` was inherited from an earlier run.
    rows = [
        (
            f"{removal['run']}: {removal['number']}",
            removal["date"],
            removal["documents"],
            _describe_reading(removal),
        )
        for removal in facts["removals"]
        if not removal["origin"] and (removal["documents"] or removal["read_tokens"])
    ]
    inherited = [
        (removal["run"], removal["origin"], removal["date"])
        for removal in facts["removals"]
        if removal["origin"]
    ]
    if rows:
        yield write_table(("run and removal", "date", "documents", "read by this model before"), "llrl", rows)
        yield "A removal deletes documents from the corpus. It does not change a model that has read them."
    if inherited:
        yield "From their start, these runs excluded the documents that had been removed from an earlier run:"
        yield write_table(("run", "removed from", "date"), "lll", inherited)
    if facts["has_lost_runs"]:
        yield "**A run that made some of the data no longer exists, so its removals may be missing here.**"
    elif not rows and not inherited:
        yield "No removal of a document is on record."


def _describe_personal_data(facts: _Facts) -> Iterator[str]:
    yield "#### Personal data"
    table = _list_filters(facts, "personal_data")
    yield table or "No filter for personal data is on record."
    if table:
        yield _warn_of_unprotected("No such filter is on record for", facts, "personal_data")


def _describe_licences(facts: _Facts) -> Iterator[str]:
    licences = [(name, count) for name, count in facts["licences"].items() if name]
    if not licences:
        return
    yield "#### Licences that the documents declare"
    other_tokens = sum(count for _, count in licences[_MAX_LICENCES:])
    unknown_tokens = facts["licences"].get("", 0)
    shown = [*licences[:_MAX_LICENCES], ("others", other_tokens), ("none known", unknown_tokens)]
    rows = [(name, count, _format_share(count, facts["tokens"])) for name, count in shown if count]
    yield write_table(("licence", "tokens read", "share"), "lrr", rows)


def _describe_reading(removal: _Facts) -> str:
    """Describe whether the model had read a removal's documents before they were removed."""
    if not removal["read_tokens"]:
        return f"unknown, since {removal['doubt']}" if removal["doubt"] else "no"
    tokens = counted(removal["read_tokens"], "token")
    text = f"yes: {tokens} of {counted(removal['read_documents'], 'document')}"
    return f"{text}; perhaps more, since {removal['doubt']}" if removal["doubt"] else text
