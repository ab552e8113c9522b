r"""Read source code as documents, one per file. The module ``reader`` implements the format ``code``.

Files come from repositories (``sources``) or from the rows of a data set (``rows``). The modules in the
middle column then annotate or convert each file:

    checkout, folder, archive ── sources ──┐    origin      vendored or generated
                                           ├──  licences    of folder and file   ──► documents
    rows of The Stack ───────── rows ──────┘    notebooks   as scripts

>>> from tokenmill.data.source_files.licence_scope import find_file_licence
>>> find_file_licence("// SPDX-License-Identifier: MIT OR Apache-2.0\n", "GPL-3.0")
'MIT OR Apache-2.0'
"""
