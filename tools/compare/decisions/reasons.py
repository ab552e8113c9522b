"""Our names for the reasons for which datatrove drops a document."""

REASONS = {
    "gopher_short_doc": "too_few_words",
    "gopher_long_doc": "too_many_words",
    "gopher_below_avg_threshold": "words_too_short",
    "gopher_above_avg_threshold": "words_too_long",
    "gopher_too_many_hashes": "too_many_hashes",
    "gopher_too_many_ellipsis": "too_many_ellipses",
    "gopher_too_many_bullets": "too_many_bullets",
    "gopher_too_many_end_ellipsis": "too_many_ellipsis_lines",
    "gopher_below_alpha_threshold": "too_few_alphabetic_words",
    "gopher_enough_stop_words": "too_few_stop_words",
    "dup_para_frac": "duplicate_paragraphs",
    "dup_para_char_frac": "duplicate_paragraph_characters",
    "dup_line_frac": "duplicate_lines",
    "dup_line_char_frac": "duplicate_line_characters",
    "line_punct_ratio": "too_few_punctuated_lines",
    "short_line_ratio": "too_many_short_lines",
    "char_dup_ratio": "duplicate_characters",
    "list_ratio": "too_many_newlines",
    "< 3 paragraphs": "too_few_paragraphs",
    "document_removed_with_badwords": "bad_words",
}
"""The peer's reason -> ours; ``duplicated_5_n_grams`` and its like are ``duplicate_5_grams``."""


def our_reason(reason: str) -> str:
    """Our name for a drop reason of the peer."""
    if reason.startswith("duplicated_"):
        return f"duplicate_{reason.split('_')[1]}_grams"
    return REASONS.get(reason, reason)
