"""Fonts and media beside the files that have text."""

from tokenmill.listing.file_types import find_type, survey_input


def test_fonts_and_media_are_skipped_and_need_not_give_text():
    media = ["a.ttf", "a.woff2", "a.MKV", "a.flac", "a.m4a", "a.psd"]
    for readable in ("a.txt", "a.jsonl"):
        survey = survey_input((find_type(name), 1) for name in [readable, *media])
        assert survey.num_candidates == 1
        assert {survey.find_skip_reason(name, find_type(name), 1) for name in media} == {"media"}
