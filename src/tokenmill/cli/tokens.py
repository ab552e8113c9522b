"""``tokenmill tokens``."""

from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.cli.command import Output, command
from tokenmill.errors import ConfigError
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import END_TOKEN, Tokenizer

_SHOWN_CHARACTERS, _SHOWN_IDS = 2000, 40


@command
def tokens(
    shard: Annotated[str, typer.Argument(help="A file of tokens.")],
    tokenizer: Annotated[
        str, typer.Option("--tokenizer", metavar="FILE", help="The tokenizer.json; without it ids are shown.")
    ] = "",
    end_token: Annotated[
        str, typer.Option("--end-token", metavar="TOKEN", help="Its token that ends a document.")
    ] = END_TOKEN,
    first: Annotated[int, typer.Option("--first", min=0, help="First document to show.")] = 0,
    count: Annotated[int, typer.Option("--documents", min=0, help="Documents to show.")] = 3,
    verify: Annotated[bool, typer.Option("--verify", help="Compare the file with its checksum.")] = False,
    *,
    output: Output,
) -> None:
    """Show what a token shard holds, as text."""
    opened = _open_shard(shard)
    if verify:
        opened.verify()
    decoder = _load_tokenizer(opened, tokenizer, end_token) if tokenizer else None
    chosen = range(min(first, len(opened)), min(first + count, len(opened)))
    value: dict[str, Any] = {
        "documents": len(opened),
        "tokens": opened.num_tokens,
        "vocab_size": opened.vocab_size,
        "id_bytes": opened.ids.itemsize,
        "end_id": opened.end_id,
        "has_mask": opened.has_mask,
        "tokenizer": opened.tokenizer_sha256,
        "shown": [_document(opened, number, decoder) for number in chosen],
    }
    output.show(value, lambda: _print(value, first), quiet="\n".join(one["text"] for one in value["shown"]))


def _open_shard(url: str) -> TokenShard:
    if storage.is_local(url) and storage.local_path(url).is_dir():
        raise ConfigError(
            "a folder, not a file of tokens",
            where=url,
            fix="name one file, such as RUN/jobs/tokens-*/data/train/*.tokens",
        )
    return TokenShard(url)


def _load_tokenizer(shard: TokenShard, url: str, end_token: str) -> Tokenizer:
    decoder = Tokenizer.load(url, end_token="" if end_token == END_TOKEN else end_token)
    if decoder.sha256 != shard.tokenizer_sha256:
        raise ConfigError(
            "the shard was made with another tokenizer",
            where=shard.url,
            expected=shard.tokenizer_sha256,
            got=decoder.sha256,
            fix="name the tokenizer.json that its job read",
        )
    return decoder


def _document(shard: TokenShard, number: int, decoder: Tokenizer | None) -> dict[str, Any]:
    ids = shard.document(number)
    if decoder is None:
        more = " …" if len(ids) > _SHOWN_IDS else ""
        text = " ".join(map(str, ids[:_SHOWN_IDS].tolist())) + more
    else:
        text = decoder.decode(ids.tolist())
    end = int(shard.ends[number])
    counted = shard.counted(end - len(ids), end)
    num_labels = len(ids) if counted is None else int(counted.sum())
    return {"document": number, "tokens": len(ids), "labels": num_labels, "text": text}


def _print(value: dict[str, Any], first: int) -> None:
    print(
        f"{value['documents']:,} documents, {value['tokens']:,} tokens of {value['id_bytes']} bytes, "
        f"vocabulary {value['vocab_size']:,}, tokenizer {value['tokenizer'][:12]}"
    )
    if first >= value["documents"]:
        print(f"\nno document {first}: they are numbered from 0")
    for one in value["shown"]:
        labels = "" if one["labels"] == one["tokens"] else f", {one['labels']:,} of them labels"
        text = one["text"]
        shown = text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]} … ({len(text):,})"
        print(f"\n--- document {one['document']}: {one['tokens']:,} tokens{labels}\n{shown}")
