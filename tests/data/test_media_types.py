"""Font and media files in an input folder that also has text files."""

from tokenmill.run_folder.listing.file_types import find_type, survey_input


def test_font_and_media_files_are_skipped_and_not_counted_as_text_candidates():
    media = ["a.ttf", "a.woff2", "a.MKV", "a.flac", "a.m4a", "a.psd"]
    for readable in ("a.txt", "a.jsonl"):
        survey = survey_input((find_type(name), 1) for name in [readable, *media])
        assert survey.num_candidates == 1
        assert {survey.find_skip_reason(name, find_type(name), 1) for name in media} == {"media"}
