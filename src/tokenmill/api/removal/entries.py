"""The options that say what to remove, for the command and for ``Run.remove``."""

from dataclasses import dataclass
from typing import Annotated

import typer

__all__: list[str] = []

_Many = list[str] | None


@dataclass(frozen=True, kw_only=True)
class RemovalEntries:
    """The entries of a removal, as they are typed."""

    domain: Annotated[
        _Many, typer.Option("--domain", metavar="DOMAIN", help="A domain, with its subdomains. Repeatable.")
    ] = None
    url: Annotated[
        _Many, typer.Option("--url", metavar="URL", help="A page, with its subpages and queries. Repeatable.")
    ] = None
    text: Annotated[
        _Many,
        typer.Option("--text", metavar="TEXT", help="Documents with this text, in any case. Repeatable."),
    ] = None
    pattern: Annotated[
        _Many,
        typer.Option("--pattern", metavar="REGEX", help="Documents with a match of this. Repeatable."),
    ] = None
    id: Annotated[
        _Many,
        typer.Option("--id", metavar="ID", help="A document, or all below it, as in REPO/PATH. Repeatable."),
    ] = None
    urls_from: Annotated[
        _Many, typer.Option("--urls-from", metavar="FILE", help="Domains and URLs, one a line.")
    ] = None
    texts_from: Annotated[_Many, typer.Option("--texts-from", metavar="FILE", help="Texts, one a line.")] = (
        None
    )
    patterns_from: Annotated[
        _Many, typer.Option("--patterns-from", metavar="FILE", help="Patterns, one a line.")
    ] = None
    ids_from: Annotated[_Many, typer.Option("--ids-from", metavar="FILE", help="Ids, one a line.")] = None
    reason: Annotated[str, typer.Option("--reason", help="For the record, such as a request's number.")] = ""
    tokenizer: Annotated[
        str, typer.Option("--tokenizer", metavar="FILE", help="The tokenizer.json, if it is not found.")
    ] = ""
