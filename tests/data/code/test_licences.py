import json

import numpy as np
import pytest

from tokenmill import recipes
from tokenmill.data.dedup.minhash import MinHasher, SignaturesConfig
from tokenmill.data.document import Document
from tokenmill.data.filters.code_origin import CodeLicence, CodeLicenceConfig
from tokenmill.data.filters.licence_names import PERMISSIVE, WEAK_COPYLEFT
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.source_files.licence_scope import FolderLicences, bears_on_licence, find_file_licence
from tokenmill.operations.report_sections.protection import protection_figures
from tokenmill.run_folder.jobs.plan import cut
from tokenmill.run_folder.listing.locations import files_of_paths
from tokenmill.run_folder.reporting.telemetry import Counters

ISC = """Copyright (c) 2020 {}

Permission to use, copy, modify, and/or distribute this software for any purpose with or without fee is hereby
granted, provided that the above copyright notice and this permission notice appear in all copies.

THE SOFTWARE IS PROVIDED "AS IS" AND THE AUTHOR DISCLAIMS ALL WARRANTIES WITH REGARD TO THIS
SOFTWARE INCLUDING ALL IMPLIED WARRANTIES OF MERCHANTABILITY AND FITNESS. IN NO EVENT SHALL THE
AUTHOR BE LIABLE FOR ANY SPECIAL, DIRECT, INDIRECT, OR CONSEQUENTIAL DAMAGES OR ANY DAMAGES
WHATSOEVER RESULTING FROM LOSS OF USE, DATA OR PROFITS, WHETHER IN AN ACTION OF CONTRACT, NEGLIGENCE
OR OTHER TORTIOUS ACTION, ARISING OUT OF OR IN CONNECTION WITH THE USE OR PERFORMANCE OF THIS
SOFTWARE.
"""
GPL = """# This program is free software; you can redistribute it and/or modify
# it under the terms of the GNU General Public License as published by
# the Free Software Foundation; either version 2 of the License, or
# (at your option) any later version.
"""


@pytest.mark.parametrize(
    ("text", "licence"),
    [
        ("x = 1", "MIT"),
        (
            "/* SPDX-License-Identifier: GPL-2.0-only WITH Linux-syscall-note */",
            "GPL-2.0-only WITH Linux-syscall-note",
        ),
        ("<!-- SPDX-License-Identifier: ISC -->\r\n", "ISC"),
        ("# SPDX-License-Identifier: (GPL-2.0+ OR ISC)\n" + GPL, "(GPL-2.0+ OR ISC)"),
        ("# SPDX-License-Identifier: ISC\n" + GPL, "GPL-2.0-or-later AND ISC"),
        (GPL, "GPL-2.0-or-later AND MIT"),
        ("x = 1\n" * 2000 + GPL, "LicenseRef-GPL AND MIT"),
        ("x = 1\n" * 2000 + "# SPDX-License-Identifier: ISC", "ISC AND MIT"),
        ("// Released under the\n// GNU LGPLv3.", "LicenseRef-LGPL AND MIT"),
        ("// Released under the GNU General\n// Public License.", "LicenseRef-GPL AND MIT"),
        ("__license__ = 'AGPL-3.0'", "LicenseRef-AGPL AND MIT"),
        ("# For non-commercial use only.", "LicenseRef-restricted AND MIT"),
        ("# (c) Ann. Works under Linux.\nimport matplotlib as mpl  # plots", "MIT"),
        ("# Runs under GNU make.\nsimple = gplot(example)", "MIT"),
    ],
)
def test_file_licence_is_detected_from_its_header(text, licence):
    assert find_file_licence(text, "MIT") == licence


@pytest.mark.parametrize(
    ("files", "licence"),
    [
        ({}, ""),
        ({"LICENSE": ISC}, "ISC"),
        ({"LICENSES/ISC.txt": ISC}, "ISC"),
        ({"LICENSE.md": ISC, "COPYING": GPL}, "GPL-2.0-or-later AND ISC"),
        ({"LICENSE": ISC, "src/COPYING": GPL}, "GPL-2.0-or-later"),
        ({"LICENSE": ISC, "other/COPYING": GPL, "NOTICE": GPL, "src/license.py": GPL}, "ISC"),
        ({"LICENSE": ISC, "src/NOTICE": GPL}, "GPL-2.0-or-later AND ISC"),
        ({"LICENSE": ISC, "src/license.rst": ".. include:: ../LICENSE"}, "ISC"),
        ({"LICENSE": ISC, "src/LICENSE": "GPLv3\n"}, "LicenseRef-GPL"),
        ({"LICENSE": ISC + "Subject to the Commons Clause."}, "ISC AND LicenseRef-restricted"),
        ({"LICENSE": "Nobody may copy this. " * 20}, "LicenseRef-unknown"),
        ({"LICENSE": GPL, "src/package.json": '{"license": "ISC"}'}, "GPL-2.0-or-later AND ISC"),
        (
            {"COPYING": GPL, "LICENSE": ISC, "Cargo.toml": '[package]\nlicense = "ISC/GPL-2.0"'},
            "ISC OR GPL-2.0",
        ),
        ({"pyproject.toml": '[project]\nlicense = {text = "Apache License 2.0"}'}, "Apache-2.0"),
        ({"PKG-INFO": "Name: a\nClassifier: License :: OSI Approved :: MIT License\n"}, "MIT"),
        ({"setup.cfg": "[metadata]\nlicense = GNU GPL"}, "LicenseRef-GPL"),
        ({"package.json": '{"license": "UNLICENSED"}'}, "LicenseRef-restricted"),
        ({"package.json": "[", "pyproject.toml": "project = 1", "setup.cfg": "x"}, ""),
    ],
)
def test_folder_licence_is_detected_from_its_licence_and_manifest_files(files, licence):
    licences = FolderLicences({path: text for path, text in files.items() if bears_on_licence(path)})
    assert licences.find("src/deep/a.py").licence == licence


def test_code_with_other_copyright_holders_is_marked_as_third_party():
    texts = {"LICENSE": "Ann Miller", "own/LICENSE": "Ann Miller and Bob", "zip/LICENSE": "Carl Zeller"}
    licences = FolderLicences({path: ISC.format(name) for path, name in texts.items()})
    assert [licences.find(f"{folder}/a.c").is_foreign for folder in ("src", "own", "zip")] == [
        False,
        False,
        True,
    ]
    terms = licences.find("a.c")
    assert terms.is_foreign_file("/* Copyright 2011 Carl Zeller */", "ISC AND Zlib")
    assert not terms.is_foreign_file("/* Copyright 2011 Carl Zeller */", "ISC")
    assert not terms.is_foreign_file("/* Copyright 2011 Ann Miller */", "ISC AND Zlib")


def test_a_corpus_that_is_kept_without_any_licence_gets_a_warning():
    block = CodeLicence(CodeLicenceConfig(keep_unknown=True))
    list(block.run(iter([Document(id="a", text="", metadata={"licence": ""})])))
    counters = Counters()
    block.tally.write(counters, "code_licence")
    [figure] = protection_figures("filter", counters.values, is_complete=True)
    assert "no licence" in figure["rows"][0][0]


def comment(text):
    return "".join(f"// {line}\n" for line in text.splitlines())


@pytest.mark.parametrize(
    "text",
    [
        ISC + "\nNot for military use.",
        ISC.format("Ann. You may not sell it."),
        ISC.replace("any purpose", "any peaceful purpose"),
        ISC.replace("SHALL THE\nAUTHOR", "SHALL NONCOMMERCIAL USERS"),
        ISC + "Toute utilisation dans une entreprise est interdite sans notre accord écrit.",
        "Use is governed by the Valley Source License in the LICENSE file.",
    ],
)
def test_unrecognized_licence_terms_add_licenseref_unknown(text):
    files = {"LICENSE": text, "package.json": '{"license": "ISC"}'}
    assert FolderLicences(files).find("a.c").licence == "ISC AND LicenseRef-unknown"
    assert find_file_licence(comment(text), "ISC") == "ISC AND LicenseRef-unknown"


@pytest.mark.parametrize("text", ["", "Copyright 2020 Ann. All rights reserved."])
def test_package_manifest_does_not_override_an_unread_or_restrictive_licence_file(text):
    licences = FolderLicences({"LICENSE": text, "package.json": '{"license": "ISC"}'}, unread={"LICENSE"})
    assert licences.find("a.c").licence == "ISC AND LicenseRef-unknown"
    assert licences.find("a.c").source == "LICENSE"


def test_code_description_in_a_licence_header_is_not_taken_for_a_licence_term():
    assert find_file_licence(comment(ISC + "\nThe list must not be empty."), "ISC") == "ISC"


def test_documentation_licence_applies_only_to_the_docs_folder():
    licences = FolderLicences({"LICENSE": ISC, "LICENSE-docs": GPL})
    assert licences.find("src/a.c").licence == "ISC"
    assert licences.find("docs/a.c").licence == "GPL-2.0-or-later AND ISC"


def test_dual_licence_choice_applies_only_to_the_code_it_is_stated_for():
    def find(readme):
        return FolderLicences({"LICENSE": ISC, "COPYING": GPL, "README": readme}).find("a.c").licence

    both = find("It bundles a parser that is dual-licensed under ISC and GPL.")
    choice = find("It is dual-licensed under [ISC](LICENSE) and [GPL](COPYING).")
    assert (both, choice) == ("GPL-2.0-or-later AND ISC", "GPL-2.0-or-later OR ISC")
    assert find_file_licence("# Licensed under ISC or GPL, at your option.", both) == choice
    assert find_file_licence(GPL, choice) == f"({choice}) AND GPL-2.0-or-later"


def test_report_names_repositories_dropped_entirely_by_the_licence_filter():
    files = [("a/one", "GPL-2.0"), ("two", "MIT"), ("two", "GPL-2.0"), ("dropped", "MPL-2.0")]
    rows = [{"repository": name, "licence": licence, "licence_file": "x/COPYING"} for name, licence in files]
    block = CodeLicence(CodeLicenceConfig())
    list(block.run(Document(id="a", text="", metadata=row) for row in rows))
    counters = Counters()
    block.tally.write(counters, "code_licence")
    warning, table = protection_figures("filter", counters.values, is_complete=True)
    assert "a/one (x/COPYING: GPL-2.0)" in warning["rows"][0][0]
    assert "--set jobs.filter.config.blocks.code_licence.licences=" in warning["rows"][0][0]
    assert [row[0] for row in table["rows"]] == ["a/one", "dropped"]


@pytest.mark.not_quick
def test_minhash_signatures_can_ignore_licence_headers():
    hasher = MinHasher(SignaturesConfig(skip_licence_headers=True))
    rows = np.zeros((3, hasher.num_bands), np.uint64)
    for row, text in zip(rows, (f"/* {ISC} */\nint a;", GPL + "int a;", GPL + "int b;"), strict=True):
        assert hasher.hash(Document(id="a", text=text), (0, 0), row)
    assert (rows[0] == rows[1]).all()
    assert (rows[1] != rows[2]).all()
    assert hasher.settings != MinHasher(SignaturesConfig()).settings


@pytest.mark.parametrize("name", ["code", "stack-v2"])
def test_code_recipes_use_their_own_allowed_licences(name, tmp_path):
    (tmp_path / "a.py").write_text("x = 1")
    configs = {job.name: job.config for job in recipes.load_recipe(name, [f"inputs.code={tmp_path}"]).jobs}
    assert configs["signatures"].get("skip_licence_headers", False) == (name == "code")
    [block] = [each for each in configs["filter"]["blocks"] if each["kind"] == "code_licence"]
    difference = set(PERMISSIVE) ^ set(block.get("licences", PERMISSIVE))
    assert difference == set(WEAK_COPYLEFT if name == "code" else ())


@pytest.mark.parametrize(
    ("header", "licence"),
    [
        ("Copyright Acme. Do not copy.", "LicenseRef-unknown AND MIT"),
        ("Copyright Ann\n\nReleased under the same terms as Perl.", "LicenseRef-unknown AND MIT"),
        ("License: BUSL-1.1, see LICENSE", "LicenseRef-unknown AND MIT"),
        ("You may use it under the MIT license for research only.", "LicenseRef-unknown AND MIT"),
        ("SPDX-License-Identifier: GPL-2.0 AND MIT\n\nThe MIT part is dual-licensed.", "GPL-2.0 AND MIT"),
        ("Licensed under MIT, parts under the GPL. Use a shell of your choice.", "LicenseRef-GPL AND MIT"),
        ("This software may be modified and distributed under the terms of the MIT license.", "MIT"),
        ("Licensed to the .NET Foundation under one or more agreements.", "MIT"),
        ("The MIT license is GPL-compatible.", "MIT"),
    ],
)
def test_short_licence_header_of_one_or_two_sentences_is_recognized(header, licence):
    assert find_file_licence(comment(header), "MIT") == licence


def test_a_second_licence_file_counts_even_if_it_is_only_a_title():
    files = {"LICENSE": ISC, "LICENSE-ee": "Acme Enterprise License\nCopyright Acme."}
    assert FolderLicences(files).find("a.c").licence == "ISC AND LicenseRef-unknown"


def test_dual_licence_of_a_bundled_library_does_not_apply_to_the_project():
    readme = "Under the GPL, see LICENSE. A bundled parser is dual-licensed under ISC and GPL."
    assert " OR " not in FolderLicences({"LICENSE": ISC + GPL, "README": readme}).find("a.c").licence


def test_fully_dropped_repositories_are_reported_even_if_their_rows_are_interleaved(tmp_path):
    files = [("two", "GPL-2.0"), ("one", "GPL-2.0"), ("two", "MIT"), ("one", "GPL-2.0")]
    rows = [{"content": "x = 1", "path": "a.py", "repo_name": name, "license": each} for name, each in files]
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    [pieces] = cut(files_of_paths([str(path)], "code"), 1 << 40, split_files=False)
    block = CodeLicence(CodeLicenceConfig())
    list(block.run(read_documents(pieces, ReaderConfig(format="code"), Account())))
    counters = Counters()
    block.tally.write(counters, "code_licence")
    warning, table = protection_figures("filter", counters.values, is_complete=True)
    assert "shard by shard" in warning["rows"][0][0]
    assert table["rows"] == [["one", "(row)", "GPL-2.0", 2]]


@pytest.mark.parametrize(
    "offer",
    [
        "Kiwi is dual licensed. At your choice you may use it under the ISC license{} or the GPL.",
        "Kiwi is free software; you can redistribute it and/or modify it under the\nterms of either:\n\n"
        "a) the ISC License{}, or\nb) the GPL",
    ],
)
def test_choice_of_licences_in_a_licence_file_applies_only_if_unconditional(offer):
    def find(condition):
        return FolderLicences({"LICENSE": f"{offer.format(condition)}\n\n{ISC}\n{GPL}"}).find("a.c").licence

    assert "ISC" in find("").split(" OR ")
    assert " AND " not in find("")
    assert "AND LicenseRef-unknown" in find(" if you are a school")
