"""The original rules for a folder's licence, selected by ``reader.licence_version: 1``.

Runs of editions 1 to 6 use these rules. ``licence_scope`` has the current ones, and calls this module for
version 1.
"""

import posixpath
from collections.abc import Mapping

from tokenmill.data.source_files.licences import (
    MAX_LICENCE_CHARACTERS,
    MAX_POINTER_CHARACTERS,
    UNKNOWN,
    FolderTerms,
    add_unnamed,
    find_holders,
    find_named_licences,
    is_inner_notice,
    is_licence_file,
    join_licences,
    read_manifest,
)


def read_terms(files: Mapping[str, str], above: FolderTerms) -> FolderTerms:
    """Return a folder's terms, joining all licences that its files name.

    Additional wording that is not understood is ignored.
    """
    texts = [text[:MAX_LICENCE_CHARACTERS] for path, text in files.items() if is_licence_file(path)]
    manifest_licences = [read_manifest(posixpath.basename(path), text) for path, text in files.items()]
    file_licences = [name for text in texts for name in find_named_licences(text)]
    declared = join_licences(manifest_licences)
    licence = add_unnamed(declared, file_licences)
    # A licence file that names no licence, and is too long to be a mere pointer, has unknown terms.
    if not licence and any(len(text) > MAX_POINTER_CHARACTERS for text in texts):
        licence = UNKNOWN
    if declared and not texts:  # a template may have written the manifest, as `npm init` writes ISC
        licence = join_licences([declared, above.licence])
    notices = [text[:MAX_LICENCE_CHARACTERS] for path, text in files.items() if is_inner_notice(path)]
    notice_licences = (name for text in notices for name in find_named_licences(text))
    licence = add_unnamed(licence or above.licence, notice_licences)
    holders = find_holders("\n".join(texts))
    is_foreign = bool(holders and above.holders and holders.isdisjoint(above.holders))
    return FolderTerms(licence, holders or above.holders, is_foreign or above.is_foreign)
