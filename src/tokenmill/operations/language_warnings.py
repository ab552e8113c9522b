"""Warn or raise when language identification has dropped most documents of a wanted language.

A run fails if it has lost most of its input by a language or a threshold that the user has not chosen.
Smaller losses, and those that the user has chosen, are warnings in the run's report and results. Both are
based on the counters of the ``language`` block, summed over all shards of a job. lid.176 is fastText's
language identification model, and GlotLID is an alternative that knows more languages.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.errors import InputError
from tokenmill.operations.funnel import list_configured_blocks
from tokenmill.run_folder.reporting.units import counted

_MAX_OTHER_LANGUAGE_SHARE = 0.8
"""Share of non-English documents that may be dropped without a warning. In a crawl it is about half."""
MAX_LOST_SHARE = 0.5
"""Share of a language's documents that identification may lose without a warning or an error."""
_DEFAULT_THRESHOLD = 0.65
"""The threshold of the block ``language``, whose package this one may not import."""
_ADVISED_SHARE = 0.9
"""Share of a language's recognized documents that a suggested threshold should keep."""
_MIN_ADVISED_THRESHOLD = 0.2
"""The lowest threshold to suggest. Text in a language unknown to the model usually scores lower."""
_IDENTIFYING_KINDS = ("page_language", "language")
"""The kinds of blocks that identify languages."""
_RECIPES_WITH_LANGUAGE_OPTION = ("web", "own-model", "chat-model", "documents")
"""Recipes for which the advice is ``--set language=...``, which is a top-level option of theirs."""


def format_fixes(fixes: Sequence[str]) -> str:
    """Return alternative fixes as indented lines, to follow the text of a warning."""
    return "".join(f"\n  {'or' if index else 'fix'}: {fix}" for index, fix in enumerate(fixes))


def advise_glotlid(block_keys: Sequence[str], recipe_inputs: Collection[str]) -> str:
    """Return the advice to identify languages with GlotLID.

    ``block_keys`` are the ``--set`` keys of the blocks that identify languages.
    """
    keys = [f"{key}.model_path" for key in block_keys]
    if "language_model" in recipe_inputs:
        keys = ["inputs.language_model"]
    options = " ".join(f"--set {key}=model_v3.bin" for key in keys)
    return (
        "use GlotLID, which knows about 2,000 languages: type "
        f"`hf download cis-lmu/glotlid model_v3.bin --local-dir .` and add {options}"
    )


def advise_keeping_all(block_keys: Sequence[str]) -> str:
    """Return the advice to turn off the language filter in the blocks with the given ``--set`` keys."""
    options = " ".join(f"--set '{key}.languages=[]'" for key in block_keys)
    return f"if all of the input is in this language, add {options}"


def advise_accepting_loss(block_key: str, block: Mapping[str, Any], language: str) -> str:
    """Return the advice to accept the loss of a language, by typing the threshold that a block has for it.

    Where possible, the option leaves the block unchanged, so that its job need not run again.
    """
    thresholds = block.get("thresholds") or {}
    threshold = thresholds.get(language, block.get("threshold", _DEFAULT_THRESHOLD))
    key = f"thresholds.{language}" if thresholds else "threshold"
    return f"to accept the loss, add --set {block_key}.{key}={threshold}"


def language_warnings(report: Mapping[str, Any]) -> list[str]:
    """Return a warning for each job and wanted language whose documents may have been mostly dropped."""
    warnings = []
    for identification in _list_identifications(report):
        for language in identification.languages:
            if identification.languages == ["en"]:
                not_recognized_warning = _describe_english_default(identification)
            else:
                not_recognized_warning = _describe_missed_language(identification, language)
            if warning := not_recognized_warning or _describe_low_scores(identification, language):
                warnings.append(warning)
    return warnings


def refuse_lost_languages(report: Mapping[str, Any], typed_keys: Collection[str]) -> None:
    """Raise InputError if a job has lost most of its input by a language or threshold that tokenmill chose.

    ``typed_keys`` are the full keys of the command's overrides. Without the option ``language``, a recipe's
    file states the languages and thresholds, so its result is the one that was asked for.
    """
    has_typed_language = any(key.rpartition(".")[2] in ("language", "languages") for key in typed_keys)
    if "language" not in typed_keys and report["run"]["recipe"] not in _RECIPES_WITH_LANGUAGE_OPTION:
        return
    for identification in _list_identifications(report):
        is_english_by_default = identification.languages == ["en"] and not has_typed_language
        loss = _describe_english_default(identification) if is_english_by_default else ""
        if loss:
            if identification.count("language/documents_out"):
                loss += "\n  or: to keep only the English documents, add --language en"
            raise InputError(loss)
        for language in identification.languages:
            if identification.has_typed_threshold(language, typed_keys):
                continue
            if loss := _describe_lost_input(identification, language):
                key = identification.format_key("language")
                advice = advise_accepting_loss(key, identification.blocks["language"], language)
                raise InputError(f"{loss}\n  or: {advice}")


@dataclass(frozen=True, kw_only=True)
class _Identification:
    """The counters and options of one job that identifies languages, from the run's report."""

    job: str
    counters: Mapping[str, float]
    blocks: Mapping[str, Mapping[str, Any]]
    """The options of the job's blocks, by kind."""
    run: Mapping[str, Any]

    @property
    def languages(self) -> list[str]:
        """The labels of the wanted languages."""
        return list(self.blocks["language"].get("languages", ["en"]))

    @property
    def num_judged(self) -> int:
        """The number of documents whose language was tested, including the pages that were dropped early."""
        return self.count("language/documents_in") + self.count("page_language/dropped/other_language")

    def has_typed_threshold(self, language: str, typed_keys: Collection[str]) -> bool:
        """Return whether an override has set the threshold of a language."""
        endings = (".threshold", ".thresholds", f".thresholds.{language}")
        return any(".blocks.language." in key and key.endswith(endings) for key in typed_keys)

    def count(self, name: str) -> int:
        """Return the value of a counter."""
        return int(self.counters.get(name, 0))

    def format_key(self, kind: str) -> str:
        """Return the key of a block for ``--set``."""
        return f"jobs.{self.job}.config.blocks.{kind}"

    def format_other_fixes(self, language: str) -> str:
        """Format the fixes for a language whose documents a lower threshold would not save."""
        keys = [self.format_key(kind) for kind in _IDENTIFYING_KINDS if kind in self.blocks]
        fixes = []
        if "_" not in language:  # a label with a script, such as deu_Latn, is already one of GlotLID's
            fixes.append(advise_glotlid(keys, self.run.get("inputs", ())))
        if len(self.languages) == 1:
            fixes.append(advise_keeping_all(keys))
        return format_fixes(fixes)


def _list_identifications(report: Mapping[str, Any]) -> Iterator[_Identification]:
    """Yield the counters and options of each job that has the block ``language``."""
    for job in report["jobs"]:
        if "language/documents_in" not in job.get("counters", {}):
            continue
        blocks = {str(block.get("kind")): block for block in list_configured_blocks(job["config"])}
        if "language" in blocks:
            yield _Identification(
                job=job["name"], counters=job["counters"], blocks=blocks, run=report.get("run", {})
            )


def _describe_lost_input(identification: _Identification, language: str) -> str:
    """Describe the loss if a job kept nothing, or if a language's threshold dropped most of the job's input.

    Returns an empty string otherwise. In a crawl, the low scores of a rare language are mostly false hits, so
    their share of that language alone does not show a loss.
    """
    num_judged = identification.num_judged
    num_low_scores = _count_low_scores(identification, language).total()
    has_kept_nothing = not identification.count("language/documents_out")
    if not has_kept_nothing and num_low_scores <= MAX_LOST_SHARE * num_judged:
        return ""
    return _describe_low_scores(identification, language) or _describe_missed_language(
        identification, language
    )


def _describe_english_default(identification: _Identification) -> str:
    """Return a warning if a job keeps English, and nearly all of its input is in other languages.

    Returns an empty string if there is nothing to warn about.
    """
    # With `language_first`, most pages in other languages never reach the block `language`.
    num_dropped_early = identification.count("page_language/dropped/other_language")
    num_dropped = identification.count("language/dropped/other_language") + num_dropped_early
    num_judged = identification.num_judged
    if num_dropped <= _MAX_OTHER_LANGUAGE_SHARE * num_judged:
        return ""
    options = f"--set '{identification.format_key('language')}.languages=[de]'"
    if "gopher_quality" in identification.blocks:  # its stop words are English
        options += f" --set {identification.format_key('gopher_quality')}.min_stop_words=0"
    if identification.run.get("recipe") in _RECIPES_WITH_LANGUAGE_OPTION:
        options = "--set language=de"
    return (
        f"{identification.job} keeps English, and dropped {num_dropped:,} of {num_judged:,} documents "
        f"for their language.\n  fix: set your language; for German, run again with {options}"
    )


def _describe_missed_language(identification: _Identification, language: str) -> str:
    """Return a warning if the model never recognized a wanted language, or is known to miss it.

    Returns an empty string otherwise. A small share of the language is no reason to warn, since a crawl holds
    little of most languages.
    """
    num_other = sum(identification.count(f"{kind}/dropped/other_language") for kind in _IDENTIFYING_KINDS)
    recognized_counter = f"language/recognized/{language}"
    # A stored job may lack the counter.
    if not num_other or recognized_counter not in identification.counters:
        return ""
    if identification.count(f"language/possibly_missed/{language}"):
        cause = f"lid.176 rarely recognizes {language}."
    elif not identification.count(recognized_counter):
        cause = f"Either the input has no {language}, or the identifier does not recognize it."
    else:
        return ""
    num_kept = identification.count(recognized_counter) - _count_low_scores(identification, language).total()
    return (
        f"{identification.job} kept {counted(num_kept, 'document')} as {language}, "
        f"and dropped {num_other:,} as other languages. {cause}{identification.format_other_fixes(language)}"
    )


def _count_low_scores(identification: _Identification, language: str) -> Counter[float]:
    """Count the documents of a language that are below its threshold, by their score rounded down."""
    prefix = f"language/low_score/{language}/"
    names = [name for name in identification.counters if name.startswith(prefix)]
    return Counter({float(name.removeprefix(prefix)): identification.count(name) for name in names})


def _describe_low_scores(identification: _Identification, language: str) -> str:
    """Return a warning if most documents that were recognized as a language are below its threshold.

    Returns an empty string otherwise.
    """
    low_scores = _count_low_scores(identification, language)
    num_recognized = identification.count(f"language/recognized/{language}")
    if low_scores.total() <= MAX_LOST_SHARE * num_recognized:
        return ""
    warning = (
        f"{identification.job} recognized {counted(num_recognized, 'document')} as {language}, but dropped "
        f"{low_scores.total():,} of them for a score below the threshold."
    )

    # Find the highest threshold that keeps enough documents, or else the lowest one worth suggesting.
    num_kept = num_recognized - low_scores.total()
    threshold = None
    for score in sorted(low_scores, reverse=True):
        if score < _MIN_ADVISED_THRESHOLD or num_kept >= _ADVISED_SHARE * num_recognized:
            break
        num_kept += low_scores[score]
        threshold = score
    # If even that threshold loses most documents, the fix is not a lower threshold.
    if num_recognized - num_kept > MAX_LOST_SHARE * num_recognized:
        doubt = f"Most scores are below {_MIN_ADVISED_THRESHOLD}, so these may be other languages."
        return f"{warning} {doubt}{identification.format_other_fixes(language)}"
    option = f"--set {identification.format_key('language')}.thresholds.{language}={threshold}"
    return warning + format_fixes(
        [f"to keep {num_kept:,} of them, at the cost of more text in related languages, add {option}"]
    )
