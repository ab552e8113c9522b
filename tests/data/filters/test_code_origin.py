import gzip
import json
from pathlib import Path

import pytest

from tokenmill.data.document import Document
from tokenmill.data.filters.code_languages import language_of
from tokenmill.data.filters.code_origin import (
    CodeLanguage,
    CodeLanguageConfig,
    CodeLicence,
    CodeLicenceConfig,
    is_allowed,
)
from tokenmill.data.filters.licence_names import KNOWN, find_id
from tokenmill.errors import ConfigError
from tokenmill.operations.report_sections.protection import protection_figures
from tokenmill.run_folder.reporting.telemetry import Counters


@pytest.mark.parametrize(
    ("path", "text", "language"),
    [
        ("a/b.py", "", "Python"),
        ("a/B.PY", "", "Python"),
        ("a.tar.gz", "", ""),
        ("x/CMakeLists.txt", "", "CMake"),
        ("notes.txt", "", "Text"),
        ("a/Makefile", "", "Makefile"),
        ("a\\b\\c.rs", "", "Rust"),
        ("bin/run", "#!/bin/sh\necho", "Shell"),
        ("bin/run", "#!/usr/bin/env -S python3 -u\n", "Python"),
        ("bin/run", "#! /usr/local/bin/perl5.30 -w\n", "Perl"),
        ("bin/run", "#!/opt/unheard\n", ""),
        ("bin/run", "# no shebang", ""),
        (".gitignore", "", ""),
        ("", "", ""),
    ],
)
def test_programming_language_is_detected_from_file_name_and_content(
    path: str, text: str, language: str
) -> None:
    assert language_of(path, text) == language


def test_programming_language_detection_is_95_percent_accurate_on_real_files(shared_data: Path) -> None:
    right = total = 0
    with gzip.open(shared_data / "code/code.jsonl.gz") as file:
        for line in file:
            value = json.loads(line)
            total += 1
            right += language_of(value["path"], value["text"]) == value["lang"]
    assert total > 1000
    assert right >= 0.95 * total  # the rest are completions of a shell, with neither extension nor shebang


def test_code_language_filter_keeps_only_the_listed_languages() -> None:
    block = CodeLanguage(CodeLanguageConfig(languages=("Python",)))
    document = Document(id="x", text="", metadata={"path": "a.py"})
    assert block.judge(document) is None
    assert document.metadata["lang"] == "Python"
    assert block.judge(Document(id="a.py", text="")) is None
    assert block.judge(Document(id="a.c", text="")) == "other_language"
    assert block.judge(Document(id="a.c", text="", metadata={"lang": "Python"})) is None
    assert block.judge(Document(id="a", text="")) == "unknown_language"
    keeping = CodeLanguage(CodeLanguageConfig(keep_unknown=True))
    assert keeping.judge(Document(id="a", text="")) is None
    assert keeping.judge(Document(id="a.c", text="")) is None


@pytest.mark.parametrize(
    ("expression", "allowed"),
    [
        ("MIT", True),
        ("mit", True),
        ("GPL-2.0+", False),
        ("MIT OR GPL-2.0", True),
        ("GPL-2.0 OR MIT", True),
        ("MIT AND GPL-2.0", False),
        ("MIT AND (GPL-2.0 OR Apache-2.0)", True),
        ("GPL-2.0 AND MIT OR MIT", True),
        ("(GPL-2.0)", False),
        ("GPL-2.0 WITH Classpath-exception", False),
        ("Apache-2.0 WITH LLVM-exception", True),
        ("Apache-2.0+", True),
    ],
)
def test_spdx_licence_expressions_are_evaluated_against_the_allowed_set(
    expression: str, allowed: bool
) -> None:
    assert is_allowed(expression, frozenset({"mit", "apache-2.0"})) is allowed


@pytest.mark.parametrize("expression", ["", "MIT OR", "AND MIT", "(MIT", "MIT)", "MIT GPL-2.0", "MIT WITH"])
def test_malformed_licence_expression_raises_value_error(expression: str) -> None:
    with pytest.raises(ValueError, match=r"licence|bracket"):
        is_allowed(expression, frozenset({"mit"}))


@pytest.mark.parametrize(
    ("licence", "reason"),
    [
        ("MIT", None),
        ("GPL-3.0", "licence"),
        ("see the file", "unreadable_licence"),
        ("", "no_licence"),
        (None, "no_licence"),
        (["MIT"], None),
        (["MIT", "GPL-3.0"], "licence"),
        ([], "no_licence"),
        (float("nan"), "no_licence"),
    ],
)
@pytest.mark.parametrize("key", ["licence", "license", "detected_licenses"])
def test_code_licence_filter_drops_disallowed_and_unknown_licences(
    key: str, licence: object, reason: str | None
) -> None:
    document = Document(id="a", text="", metadata={key: licence})
    assert CodeLicence(CodeLicenceConfig()).judge(document) == reason
    kept = CodeLicence(CodeLicenceConfig(keep_unknown=True)).judge(document)
    assert kept == (None if reason == "no_licence" else reason)


def test_programming_language_in_the_wrong_case_is_rejected_with_the_right_spelling() -> None:
    with pytest.raises(ConfigError, match="unknown language 'python'") as caught:
        CodeLanguageConfig(languages=("C", "python"))
    assert caught.value.fix == "write 'Python'"
    CodeLanguageConfig(languages=("A Language of mine",))


@pytest.mark.parametrize("value", [{"spdx_id": "GPL-3.0"}, 3, False, [["MIT"]]])
def test_code_licence_filter_rejects_licence_metadata_of_an_unsupported_type(value):
    document = Document(id="a", text="", metadata={"license": value})
    with pytest.raises(ConfigError, match="document 'a', metadata license"):
        CodeLicence(CodeLicenceConfig(keep_unknown=True)).judge(document)


@pytest.mark.parametrize(("option", "key"), [("licence", "License"), ("Terms", "TERMS")])
def test_licence_metadata_keys_are_matched_case_insensitively(option, key):
    block = CodeLicence(CodeLicenceConfig(licence_key=option, keep_unknown=True))
    assert block.judge(Document(id="a", text="", metadata={"licence": "MIT", key: "GPL-3.0"})) == "licence"


def test_allowed_licence_names_are_normalized_and_misspelt_ones_cause_a_warning():
    names = ("mit", "Apache 2.0", "BSD-3", "MPL-2.0", "Own", "Apachee-2.0")
    block = CodeLicence(CodeLicenceConfig(licences=names))
    for licence in ("MIT", "Apache-2.0", "BSD-3-Clause", "BSD-3", "own OR GPL-3.0"):
        assert block.judge(Document(id="a", text="", metadata={"licence": licence})) is None
    assert block.judge(Document(id="a", text="", metadata={"licence": "BSD-3-Clause-Clear"}))
    counters = Counters()
    block.tally.write(counters, "code_licence")
    [figure] = protection_figures("filter", counters.values, is_complete=True)
    [[warning]] = figure["rows"]
    assert "'Apachee-2.0' of code_licence.licences" in warning
    assert warning.endswith("The nearest is Apache-2.0.")
    assert not protection_figures("filter", counters.values, is_complete=False)


def test_known_licence_ids_are_valid_spdx_ids_and_never_confused_with_others():
    ids = [each["id"] for each in pytest.importorskip("packaging.licenses._spdx").LICENSES.values()]
    assert {name: find_id(name) for name in ids if find_id(name)} == {name: name for name in KNOWN}
