"""Apply a recipe's option ``language`` to language identification, quality rules and word splitting.

``recipes.stages`` runs this pass. Blocks are found by their kinds, so a copy of a recipe may rename its jobs
and add others. An *identifier* is a block that identifies languages, or its fastText model.

- ``language`` and ``page_language`` keep the given languages, each with the threshold that belongs to the
  model: the measured one for lid.176, and FineWeb2's for GlotLID.
- English keeps the recipe's quality filters. For another language they get FineWeb2's order, thresholds, stop
  words and word splitter, and C4's rules are left out. Languages whose filters differ share a block
  ``by_language``.
- MinHash, statistics and ``pii`` need no change, since they read each document's language from its metadata.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.config.values import Place, build, plain
from tokenmill.data import fineweb2
from tokenmill.data.classifiers import language_id
from tokenmill.data.classifiers.fasttext_model import read_labels
from tokenmill.data.filters.by_language import QUALITY_FILTERS
from tokenmill.data.filters.fineweb2_languages import rules_of
from tokenmill.data.filters.language import LanguageConfig
from tokenmill.data.filters.language_thresholds import read_measurements
from tokenmill.data.filters.model_languages import language_code
from tokenmill.data.filters.page_language import PageLanguageConfig
from tokenmill.data.multilingual.crawl_shares import estimate_crawl_yield
from tokenmill.data.multilingual.names import ENGLISH, NamedLanguage, find_language
from tokenmill.data.words import languages as splitting
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.operations.language_warnings import (
    MAX_LOST_SHARE,
    advise_accepting_loss,
    advise_glotlid,
    advise_keeping_all,
)
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.references import resolve_input_references

_QUALITY_KINDS = tuple(cls().kind for cls in QUALITY_FILTERS)
_log = logging.getLogger("tokenmill.driver")

_Values = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class _Block:
    """A block of a pipeline job, with its position and its values as written in the recipe."""

    job: str
    index: int
    values: Mapping[str, Any]
    place: Place

    @property
    def kind(self) -> object:
        return self.values.get("kind")

    def is_overridden(self, key: str) -> bool:
        """Return whether ``--set`` gave the option ``key``, directly or as part of a larger value."""
        return key in self.values and _is_overridden(self.place.at(key))

    @property
    def key(self) -> str:
        """The block's key for ``--set``."""
        return f"jobs.{self.job}.config.blocks.{self.kind}"


def _is_overridden(place: Place) -> bool:
    origins = (place.origins.get(place.path[:depth], "") for depth in range(len(place.path) + 1))
    return any(origin.startswith("--set") for origin in origins)


def apply_language(draft: RecipeDraft) -> RecipeDraft:
    """Adapt the jobs of a recipe to its option ``language``. Values from ``--set`` are kept.

    Raises:
        ConfigError: a language is unknown, the identification model lacks it or would lose most of it, or
            no block identifies languages.
        InputError: the identification model cannot be downloaded or read.
        MissingExtraError: the word splitter of a language is not installed.
    """
    languages = _read_languages(draft)
    blocks = _list_blocks(draft)
    identifiers = [block for block in blocks if block.kind in ("language", "page_language")]
    if all(block.kind != "language" for block in identifiers):
        raise ConfigError(
            "no job identifies languages",
            where=str(draft.place.at("language")),
            expected="a pipeline with the block language",
            fix="add {kind: language} to the blocks of the first pipeline, before its filters",
        )
    # Adapt the blocks that identify languages.
    labels: dict[str, NamedLanguage] = {}
    for block in identifiers:
        block_labels = _find_labels(draft, block, languages, identifiers)
        values = _configure_identifier(draft, block, block_labels)
        if block.kind == "language":
            labels = block_labels
            _refuse_lost_languages(draft, block, values, labels, identifiers)
        draft = _with_blocks(draft, block.job, {block.index: [values]})
    # Adapt the quality filters.
    for job in draft.jobs:
        # Go backwards, because replacing a group changes the indices of the blocks after it.
        for filters in reversed(_group_filters([block for block in blocks if block.job == job])):
            draft = _with_rules(draft, filters, labels)
    # In scripts without spaces the words depend on the splitter, also in deduplication.
    for label in filter(_needs_segmenter, labels):
        _check_splitter(draft, label, labels[label])
    return replace(draft, crawl_yield=estimate_crawl_yield(language.labels[0] for language in languages))


def _read_languages(draft: RecipeDraft) -> list[NamedLanguage]:
    """Return each language once, sorted, so that order and spelling change no job's identity."""
    where = str(draft.place.at("language"))
    texts = [part for text in paths_of(draft.language) for part in text.split(",") if part.strip()]
    if not texts:
        raise ConfigError("the option language is empty", where=where, fix="--set language=de, or omit it")
    found = {}
    for text in texts:
        language = find_language(text, where)
        if language.variety:
            raise ConfigError(
                f"language identification cannot distinguish {language.variety} from other varieties of "
                f"{language.name}",
                where=where,
                got=text.strip(),
                fix=f"to keep all {language.name} text, write {language.code} in place of {text.strip()}",
            )
        found[language.code] = language
    return [found[code] for code in sorted(found)]


def _list_blocks(draft: RecipeDraft) -> list[_Block]:
    """Return the blocks of all pipelines. Values of a wrong type are refused later, when the job is built."""
    found = []
    for job, values in draft.jobs.items():
        options = values.get("config")
        blocks = options.get("blocks") if isinstance(options, Mapping) else None
        if draft.role_of(job) != "pipeline" or not isinstance(blocks, list | tuple):
            continue
        for index, block in enumerate(blocks):
            if isinstance(block, Mapping):
                place = draft.place.at("jobs", job, "config", "blocks", index)
                found.append(_Block(job=job, index=index, values=block, place=place))
    return found


def _with_blocks(draft: RecipeDraft, job: str, changes: Mapping[int, Sequence[_Values]]) -> RecipeDraft:
    """Replace blocks of a job. ``changes`` maps a block's index to any number of new blocks."""
    options = draft.jobs[job]["config"]
    blocks = [new for index, old in enumerate(options["blocks"]) for new in changes.get(index, [old])]
    return draft.with_job(job, {**draft.jobs[job], "config": {**options, "blocks": blocks}})


# Identification


def _find_labels(
    draft: RecipeDraft, block: _Block, wanted: Sequence[NamedLanguage], identifiers: Sequence[_Block]
) -> dict[str, NamedLanguage]:
    """Return the wanted languages, keyed by their labels in a block's identification model."""
    known = _read_model_labels(draft, block)
    advice = advise_glotlid([identifier.key for identifier in identifiers], draft.inputs)
    labels: dict[str, NamedLanguage] = {}
    for language in wanted:
        label = next((candidate for candidate in language.labels if not known or candidate in known), "")
        if not label:
            what = f"the language identifier does not know {language.name} ({language.code})"
            raise ConfigError(what, where=str(draft.place.at("language")), fix=advice)
        if label in labels:
            what = f"the language identifier cannot distinguish {labels[label].code} from {language.code}"
            raise ConfigError(what, where=str(draft.place.at("language")), fix=advice)
        labels[label] = language
    return labels


def _find_model_path(draft: RecipeDraft, block: _Block) -> object:
    """Return a block's ``model_path`` with the recipe's inputs filled in. Its type is checked later."""
    written = {block.job: {"model_path": block.values.get("model_path", "")}}
    return resolve_input_references(replace(draft, jobs=written)).jobs[block.job]["model_path"]


def _uses_lid176(draft: RecipeDraft, block: _Block) -> bool:
    path = _find_model_path(draft, block)
    return isinstance(path, str) and language_id.is_lid176(path)


def _read_model_labels(draft: RecipeDraft, block: _Block) -> Sequence[str]:
    """Return the labels of a block's identification model.

    The result is empty if the model is not a local file. It is then assumed to have the labels of lid.176.
    """
    path = _find_model_path(draft, block)
    if path == "" and draft.need_inputs:
        LanguageConfig().check_files(block.place)  # downloads lid.176
        path = str(language_id.cache_path())
    if path and isinstance(path, str) and storage.is_local(path) and storage.exists(path):
        return read_labels(path).labels
    return ()


def _configure_identifier(draft: RecipeDraft, block: _Block, labels: Mapping[str, NamedLanguage]) -> _Values:
    """Return an identification block's values, with the languages to keep and their thresholds."""
    values = dict(block.values)
    if not block.is_overridden("languages"):
        values["languages"] = list(labels)
    elif values["languages"] not in ([], list(labels)):
        if block.kind == "language":
            _refuse_added_languages(block, labels)
        what = "%s stays %s as you set it, so the option `language` only selects the quality rules"
        _log.warning(what, f"{block.key}.languages", values["languages"])
    thresholds = _choose_thresholds(draft, block, labels)
    if not thresholds:
        return values
    written_thresholds = values.setdefault("thresholds", thresholds)
    if isinstance(written_thresholds, Mapping):
        # A value for one language leaves the others alone.
        values["thresholds"] = {**thresholds, **written_thresholds}
    return values


def _refuse_added_languages(block: _Block, labels: Mapping[str, NamedLanguage]) -> None:
    """Raise ConfigError if ``--set`` makes a block keep a language for which no filter is adapted."""
    typed = build(LanguageConfig, block.values, block.place).languages
    wanted_codes = set(map(language_code, labels))
    added = [label for label in typed if language_code(label) not in wanted_codes]
    if added:
        raise ConfigError(
            f"the block language keeps {', '.join(added)}, but the option `language` sets up the other "
            f"filters only for {', '.join(labels)}",
            where=str(block.place.at("languages")),
            fix=f"remove this override, and name all languages with --language {','.join(typed)}",
        )


def _choose_thresholds(
    draft: RecipeDraft, block: _Block, labels: Mapping[str, NamedLanguage]
) -> dict[str, float]:
    """Return the thresholds that replace a block's default threshold, by language label.

    The result is empty if the user has chosen a threshold.
    """
    if _has_own_threshold(block):
        return {}
    if _uses_lid176(draft, block):
        return _scale_measured_thresholds(labels, _find_default_threshold(block))
    if block.kind != "language":
        return {}
    # FineWeb2's minimum scores are tuned for GlotLID, whose labels are FineWeb2's language codes.
    thresholds = {}
    for label, language in labels.items():
        if label == language.code and language.code != ENGLISH:
            thresholds[label] = rules_of(label).min_score
    return thresholds


def _find_default_threshold(block: _Block) -> float:
    return LanguageConfig().threshold if block.kind == "language" else PageLanguageConfig().threshold


def _has_own_threshold(block: _Block) -> bool:
    """Return whether the user has chosen a block's threshold, with ``--set`` or in the recipe file."""
    default = _find_default_threshold(block)
    return block.is_overridden("threshold") or block.values.get("threshold", default) != default


def _scale_measured_thresholds(labels: Mapping[str, NamedLanguage], usual: float) -> dict[str, float]:
    """Scale a block's default threshold for each language, as measured for the block ``language``.

    The block ``page_language`` thereby stays more lenient than ``language`` by the same factor as for
    English.
    """
    thresholds = {}
    for label, language in labels.items():
        measurement = read_measurements().get(language.code)
        if measurement and measurement.threshold != LanguageConfig().threshold:
            thresholds[label] = round(usual * measurement.threshold / LanguageConfig().threshold, 2)
    return thresholds


def _refuse_lost_languages(
    draft: RecipeDraft,
    block: _Block,
    values: _Values,
    labels: Mapping[str, NamedLanguage],
    identifiers: Sequence[_Block],
) -> None:
    """Raise ConfigError if lid.176 would lose most text of a language, and the user has not accepted that.

    ``block`` is the block ``language`` as the user wrote it, and ``values`` are its adapted options. A
    threshold that the user has chosen accepts the loss.
    """
    if not _uses_lid176(draft, block) or _has_own_threshold(block):
        return
    build(LanguageConfig, values, block.place)  # rejects values of a wrong type
    for label, language in labels.items():
        measurement = read_measurements().get(language.code)
        is_filtered = label in values["languages"] and label not in block.values.get("thresholds", ())
        if not is_filtered or measurement is None or 1 - measurement.kept_share <= MAX_LOST_SHARE:
            continue
        keys = [identifier.key for identifier in identifiers]
        fixes = [advise_glotlid(keys, draft.inputs)]
        if len(labels) == 1:
            fixes.append(advise_keeping_all(keys))
        fixes.append(advise_accepting_loss(block.key, values, label))
        raise ConfigError(
            f"the language identifier lid.176 would lose most text in {language.name} ({language.code})",
            where=str(draft.place.at("language")),
            got=f"it keeps {measurement.kept_share:.0%} of {measurement.num_passages} test passages",
            fix="\n  or: ".join(fixes),
        )


# Quality rules


def _group_filters(blocks: Sequence[_Block]) -> list[list[_Block]]:
    """Group a job's consecutive quality filters. Any other block ends a group, as it may change the text."""
    groups: list[list[_Block]] = []
    for block in blocks:
        if block.kind not in _QUALITY_KINDS:
            continue
        if groups and groups[-1][-1].index == block.index - 1:
            groups[-1].append(block)
        else:
            groups.append([block])
    return groups


def _with_rules(
    draft: RecipeDraft, filters: Sequence[_Block], labels: Mapping[str, NamedLanguage]
) -> RecipeDraft:
    """Replace a group of consecutive quality filters with the filters for the wanted languages."""
    for block in filters:  # validate now, so that an error names the block where the user wrote it
        build(_find_config_class(block), block.values, block.place)
    written = [dict(block.values) for block in filters]
    has_english = any(language.code == ENGLISH for language in labels.values())
    filters_by_label = {}
    for label, language in labels.items():
        language_filters = (
            written if language.code == ENGLISH else _choose_filters(filters, language, has_english)
        )
        for splitter in {block.get("language") or label for block in language_filters}:
            _check_splitter(draft, splitter, language)
        filters_by_label[label] = language_filters
    # If all languages get the same filters, write those out. Otherwise one block chooses by the language.
    first, *others = filters_by_label.values()
    are_all_equal = all(other == first for other in others)
    blocks = first if are_all_equal else [{"kind": "by_language", "filters": filters_by_label}]
    # The new blocks take the place of the group's first block, and its other blocks are removed.
    changes: dict[int, Sequence[_Values]] = {block.index: [] for block in filters}
    draft = _with_blocks(draft, filters[0].job, changes | {filters[0].index: blocks})
    return draft if has_english else _without_english_options(draft, filters[0].job)


def _without_english_options(draft: RecipeDraft, job: str) -> RecipeDraft:
    """Remove a job's ``keep_prose``, unless it was set with ``--set``.

    That option counts words differently from the way that FineWeb2's thresholds were tuned for.
    """
    options = dict(draft.jobs[job]["config"])
    if not _is_overridden(draft.place.at("jobs", job, "config", "keep_prose")):
        options.pop("keep_prose", None)
    return draft.with_job(job, {**draft.jobs[job], "config": options})


def _find_config_class(block: _Block) -> type:
    return list(QUALITY_FILTERS)[_QUALITY_KINDS.index(block.kind)]


def _choose_filters(filters: Sequence[_Block], language: NamedLanguage, has_english: bool) -> list[_Values]:
    """Return the recipe's quality filters with FineWeb2's options for a language, in FineWeb2's order."""
    published = {config.kind: plain(config) for config in fineweb2.choose_filters(language.code)}
    chosen = [
        _merge(values, block) for kind, values in published.items() for block in filters if block.kind == kind
    ]
    if any(values not in [block.values for block in filters] for values in chosen):
        fineweb2.warn_of_substitute(language.code, _log)
    # C4's rules know English phrases and count words by spaces, so they are left out. They stay if the user
    # has set one of their options, unless English is among the languages and so explains that option.
    for block in filters:
        is_asked_for = any(map(block.is_overridden, block.values)) and not has_english
        if block.kind not in published and is_asked_for:
            chosen.append(dict(block.values))
    return chosen


def _merge(published: _Values, block: _Block) -> _Values:
    """Return FineWeb2's options for a filter, overridden by those from the recipe or from ``--set``."""
    defaults = plain(_find_config_class(block)())
    tuned_keys = {key for key in published if published[key] != defaults[key]} - {"language"}
    if tuned_keys <= block.values.keys():  # no threshold is left that needs FineWeb2's word splitter
        return dict(block.values)
    # FineWeb2's thresholds assume the published way of counting. So the recipe file's options for other ways
    # of counting, which ``config.plain`` leaves out, apply only to English.
    kept_options = {
        key: value for key, value in block.values.items() if key in published or block.is_overridden(key)
    }
    return published | kept_options


# Word splitting


def _needs_segmenter(language: str) -> bool:
    return splitting.segmentation_of(language) not in (splitting.ENGLISH, splitting.UNICODE)


def _check_splitter(draft: RecipeDraft, splitter: str, language: NamedLanguage) -> None:
    """Load a word splitter now, so that a missing package does not stop the run after its extraction."""
    if not draft.need_inputs or not _needs_segmenter(splitter):
        return
    try:
        splitting.segmenter(splitting.segmentation_of(splitter))
    except MissingExtraError as error:
        where = f"{draft.place.at('language')}, to split {language.name} into words"
        raise MissingExtraError(error.what, where=where, fix=error.fix) from error
