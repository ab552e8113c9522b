r"""Reads source code as documents, one for each file. ``reader`` is the format ``code`` of a pipeline.

    checkout, folder, archive ── sources ──┐    origin      vendored or generated
                                           ├──  licences    of folder and file   ──► documents
    rows of The Stack ───────── rows ──────┘    notebooks   as scripts

>>> from tokenmill.data.source_files.licence_scope import find_file_licence
>>> find_file_licence("// SPDX-License-Identifier: MIT OR Apache-2.0\n", "GPL-3.0")
'MIT OR Apache-2.0'
"""

__all__: list[str] = []
