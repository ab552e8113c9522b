"""Determine the licence of a source file, as an SPDX expression.

The code reader builds ``FolderLicences`` for a repository, and then calls ``find_file_licence`` for each
file. The result combines these sources:

    SPDX-License-Identifier in the file ── or else ── the nearest folder with a licence file or a manifest
                                     AND the folder above, if that nearest folder has only a manifest
                                     AND every licence text or notice in the file
                                     AND LicenseRef-unknown, for terms that are not understood

A manifest is package metadata, such as pyproject.toml. Licences are joined by OR only where a tag, a manifest
or a sentence offers the choice between all of them.

A wheel's own ``.dist-info`` covers the wheel, and any other ``.dist-info`` covers only itself.
"""

import posixpath
import re
from collections.abc import Collection, Mapping
from dataclasses import replace

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.filters.code_origin import is_allowed
from tokenmill.data.filters.licence_names import PERMISSIVE, WEAK_COPYLEFT, find_id
from tokenmill.data.source_files import licences
from tokenmill.data.source_files.headers import find_legal_comments
from tokenmill.data.source_files.licence_terms import (
    find_doubt_in_header,
    find_doubt_in_licence,
    list_licences,
    names_all,
    offers_choice,
    only_refers,
)
from tokenmill.data.source_files.licences import RESTRICTED, UNKNOWN, FolderTerms, add_unnamed, join_licences

_PERMISSIVE = frozenset(name.lower() for name in PERMISSIVE if name not in WEAK_COPYLEFT)
_README = lazy_pattern(r"(?i)(?:^|/)readme(?:\.\w+)?$")
_OTHER_LICENCE_FILE = lazy_pattern(
    r"(?:^|/)(?:LICEN[CS]E\.(?:html?|rtf|adoc|org)|(?i:eula(?:\.(?:txt|md|rtf|pdf))?))$"
)
"""Matches the paths of licence files in other formats than plain text, and of end-user agreements."""
_MAIN_LICENCE = lazy_pattern(r"(?i)(?:^|/)(?:licen[cs]e|copying|copyright)(?:\.(?:txt|md|rst))?$")
_IMAGE = lazy_pattern(r"(?i)\.(?:png|jpe?g|gif|ico|webp)$")
_DOCS_LICENCE = lazy_pattern(r"(?i)(?:^|[-_./])doc(?:s|umentation)?(?:[-_.][^/]*)?$")
"""Matches the path of a licence file that is for the documentation, such as ``LICENSE-docs``."""
_DOCS = lazy_pattern(r"(?i)(?:^|/)(?:doc(?:s|umentation)?|man)/|\.(?:md|mdx|markdown|rst|adoc|texi|\d)$")
"""Matches the paths of documentation files, by their folder or their extension."""
_PREAMBLE_CHARACTERS = 500
"""Only this much of a licence file can offer a choice. Further down, it concerns a bundled library."""


def _is_permissive(expression: str) -> bool:
    try:
        return is_allowed(expression, _PERMISSIVE)
    except (ValueError, RecursionError):
        return False


def _list_names(expression: str) -> list[str]:
    """Return the sorted licence ids in an SPDX expression."""
    return sorted(set(re.findall(r"[^\s()]+", expression)) - {"AND", "OR"})


def find_file_licence(text: str, inherited: str) -> str:
    """Return the SPDX expression of a file's licence, given the licence ``inherited`` from its folder.

    The result is empty if nothing names a licence.
    """
    licence = licences.find_stated_licence(text, inherited)

    # Add the licences whose texts or notices the header comments quote.
    comments = [text[start:end] for start, end in find_legal_comments(text)]
    quoted_licences = [name for comment in comments for name in list_licences(comment)]
    licence = add_unnamed(licence, quoted_licences)

    # Handle a choice between licences, which a comment or the folder may offer.
    offers = [comment for comment in comments if offers_choice(comment, _list_names(licence))]
    if offers and not any(licences.find_tags(offers[0])):  # an SPDX tag is more exact than a sentence
        stated_elsewhere = licences.find_stated_licence(text.replace(offers[0], ""), "")
        licence = join_licences([" OR ".join(_list_names(licence)), stated_elsewhere])
    elif " or " in inherited.lower():
        # The folder offers a choice of licences, but a file that grants only one of them is bound by it.
        if any(names_all(comment, _list_names(licence)) for comment in comments):
            file_licence = ""
        else:
            file_licence = add_unnamed(licences.find_stated_licence(text, ""), quoted_licences)
        if not _is_permissive(file_licence):
            licence = join_licences([licence, file_licence])

    # Mark the terms that are not understood.
    if any(map(find_doubt_in_header, comments)) and RESTRICTED not in licence:
        return join_licences([licence, UNKNOWN])
    return licence


def find_deciding_file(path: str, licence: str, terms: FolderTerms) -> str:
    """Return the path of the file that decides a source file's licence.

    This is either its folder's licence file or manifest, or the source file itself.
    """
    # If neither licence is permissive, the folder's licence alone would already bar the file.
    is_barred_by_folder = terms.licence and not (_is_permissive(terms.licence) or _is_permissive(licence))
    return terms.source if licence == terms.licence or is_barred_by_folder else path


def bears_on_licence(path: str) -> bool:
    """Return whether a file may affect a folder's licence, so that ``FolderLicences`` needs its text."""
    return bool(_README.search(path) or _OTHER_LICENCE_FILE.search(path)) or licences.states_licence(path)


class FolderLicences:
    """The licence terms of each folder of a repository.

    ``files`` maps the paths of licence files, manifests and READMEs to their texts. ``unread`` lists those
    that are binary, and so could not be read.
    """

    def __init__(self, files: Mapping[str, str], unread: Collection[str] = ()) -> None:
        by_folder: dict[str, dict[str, str]] = {}
        for path, text in files.items():
            # Under the REUSE specification, a LICENSES folder holds the licences of its parent.
            folder = re.sub(r"(^|/)LICENSES$", "", posixpath.dirname(path))
            by_folder.setdefault(folder, {})[path] = text
        self._terms: dict[str, FolderTerms] = {}
        for folder, folder_files in sorted(by_folder.items()):  # a folder comes before those below it
            parent_terms = self._find_above(folder)
            self._terms[folder] = _read_terms(folder_files, parent_terms, unread)

    def find(self, path: str) -> FolderTerms:
        """Return the licence terms that a file inherits from its nearest folder that has any."""
        terms = self._find_above(path)
        if terms.docs_licence and _DOCS.search(path):
            licence = join_licences([terms.licence, terms.docs_licence])
            return replace(terms, licence=licence, source=terms.docs_source)
        return terms

    def _find_above(self, path: str) -> FolderTerms:
        """Return the terms of the nearest folder above ``path`` that has any, or else empty terms."""
        while path:
            path = posixpath.dirname(path)
            if path in self._terms:
                return self._terms[path]
        return FolderTerms()


def _read_terms(files: Mapping[str, str], parent: FolderTerms, unread: Collection[str]) -> FolderTerms:
    """Determine a folder's terms from its licence files and manifests, and the terms of its parent."""
    # Find the licence of each licence file. That of a file which could not be read is unknown.
    texts = {
        path: text[: licences.MAX_LICENCE_CHARACTERS]
        for path, text in files.items()
        if (licences.is_licence_file(path) or _OTHER_LICENCE_FILE.search(path)) and not _IMAGE.search(path)
    }
    code_licences = {path: _read_licence_file(text) for path, text in texts.items()}
    code_licences |= {path: UNKNOWN for path, text in texts.items() if path in unread and not text}

    # Set aside the licence files that are only for the documentation.
    docs_licences = {path: code_licences.pop(path) for path in texts if _DOCS_LICENCE.search(path)}

    if not any(code_licences.values()):  # no licence is named, and a copyright line alone reserves all rights
        code_licences = {
            path: UNKNOWN for path in code_licences if texts[path].strip() and not only_refers(texts[path])
        }
    named_licences = {path: expression for path, expression in code_licences.items() if expression}
    licence, licence_by_path = _join_statements(files, named_licences, parent)

    # The deciding file is the first one that is not permissive, or else simply the first.
    stating_paths = [path for path, expression in licence_by_path.items() if expression]
    deciding_path = min(stating_paths, key=lambda path: _is_permissive(licence_by_path[path]), default="")

    holders = licences.find_holders(
        "\n".join(text for path, text in texts.items() if path not in docs_licences)
    )
    has_other_holders = bool(holders and parent.holders and holders.isdisjoint(parent.holders))
    return FolderTerms(
        licence=licence,
        holders=holders or parent.holders,
        is_foreign=parent.is_foreign or has_other_holders,
        source=deciding_path,
        docs_licence=join_licences(docs_licences.values()) or parent.docs_licence,
        docs_source=next(iter(docs_licences), parent.docs_source),
    )


def _join_statements(
    files: Mapping[str, str], file_licences: Mapping[str, str], parent: FolderTerms
) -> tuple[str, dict[str, str]]:
    """Combine a folder's licence files, manifests and notices into one SPDX expression.

    ``file_licences`` maps each licence file to its licence. The second result maps each file to the licence
    that it contributes.
    """
    # An unrecognised declaration counts only in a folder that has no licence file and inherits a licence.
    if_unrecognised = UNKNOWN if parent.licence and not file_licences else ""
    manifest_licences = {
        path: licences.read_manifest(posixpath.basename(path), files[path], if_unrecognised) for path in files
    }
    declared = join_licences(manifest_licences.values())
    licence_by_path = dict(file_licences)
    licence_by_path |= {path: expression for path, expression in manifest_licences.items() if expression}

    # Join what the manifests declare with the licence files, or else with the parent's licence.
    names = _list_names(" ".join(file_licences.values()))
    if not file_licences:  # a template may have written the manifest, as `npm init` writes ISC
        licence = join_licences([declared, parent.licence])
        licence_by_path[parent.source] = parent.licence
    elif _has_choice(files, file_licences, names):
        licence = join_licences([declared, " OR ".join(names)])
    else:
        required: list[str] = []
        for expression in file_licences.values():
            is_choice = " or " in expression.lower()
            required += [expression] if is_choice else expression.split(" AND ")
        licence = add_unnamed(declared, required)

    # Add the licences that a NOTICE file in a subfolder names.
    for path in filter(licences.is_inner_notice, files):
        notice_licences = licences.find_named_licences(files[path][: licences.MAX_LICENCE_CHARACTERS])
        licence = add_unnamed(licence, notice_licences)
        licence_by_path[path] = join_licences(notice_licences)
    return licence, licence_by_path


def _has_choice(files: Mapping[str, str], licence_paths: Collection[str], names: Collection[str]) -> bool:
    """Return whether a folder offers a choice between the licences ``names``.

    The offer must be at the top of the main licence file, or in a README sentence that mentions all licence
    files.
    """
    passages = [text[:_PREAMBLE_CHARACTERS] for path, text in files.items() if _MAIN_LICENCE.search(path)]
    file_names = [posixpath.basename(path) for path in licence_paths]
    for readme_path in filter(_README.search, files):
        # A sentence ends at a full stop, or at a blank line unless a list item follows.
        sentences = re.split(r"\.\s+(?=[A-Z])|\n\r?\n(?! ?[*-] )", files[readme_path])
        passages += [sentence for sentence in sentences if all(name in sentence for name in file_names)]
    return any(offers_choice(passage, names) for passage in passages)


def _read_licence_file(text: str) -> str:
    """Return the SPDX expression for the text of a licence file."""
    # A short file may hold only the name of a permissive licence.
    if len(text) <= licences.MAX_POINTER_CHARACTERS and find_id(text) in PERMISSIVE:
        return str(find_id(text))
    names = licences.find_named_licences(text)
    if RESTRICTED not in names and find_doubt_in_licence(text):
        names += (UNKNOWN,)
    return add_unnamed(join_licences(names), list_licences(text))
