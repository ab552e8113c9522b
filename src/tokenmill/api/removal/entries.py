"""The options that say what to remove, for the command ``tokenmill remove`` and for ``Run.remove``."""

from dataclasses import dataclass
from typing import Annotated

import typer

_Strings = list[str] | None


@dataclass(frozen=True, kw_only=True)
class RemovalEntries:
    """The domains, URLs, texts, patterns and ids to remove, as the user gave them."""

    domain: Annotated[
        _Strings, typer.Option("--domain", metavar="DOMAIN", help="Match this domain and its subdomains.")
    ] = None
    url: Annotated[
        _Strings, typer.Option("--url", metavar="URL", help="Match this page, with its subpages and queries.")
    ] = None
    text: Annotated[
        _Strings,
        typer.Option(
            "--text", metavar="TEXT", help="Match documents that contain this text, in upper or lower case."
        ),
    ] = None
    pattern: Annotated[
        _Strings,
        typer.Option("--pattern", metavar="REGEX", help="Match documents by this regular expression."),
    ] = None
    id: Annotated[
        _Strings,
        typer.Option(
            "--id",
            metavar="ID",
            help="Match the document with this id, or all documents below it, as in REPO/PATH.",
        ),
    ] = None
    urls_from: Annotated[
        _Strings,
        typer.Option(
            "--urls-from", metavar="FILE", help="Read domains and URLs from this file, one per line."
        ),
    ] = None
    texts_from: Annotated[
        _Strings,
        typer.Option("--texts-from", metavar="FILE", help="Read texts from this file, one per line."),
    ] = None
    patterns_from: Annotated[
        _Strings,
        typer.Option(
            "--patterns-from", metavar="FILE", help="Read regular expressions from this file, one per line."
        ),
    ] = None
    ids_from: Annotated[
        _Strings,
        typer.Option("--ids-from", metavar="FILE", help="Read document ids from this file, one per line."),
    ] = None
    reason: Annotated[
        str,
        typer.Option("--reason", metavar="TEXT", help="Record this reason, such as the number of a request."),
    ] = ""
    tokenizer: Annotated[
        str,
        typer.Option(
            "--tokenizer", metavar="FILE", help="Use this tokenizer.json if the run's tokenizer is not found."
        ),
    ] = ""
