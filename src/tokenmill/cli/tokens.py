"""The ``tokenmill tokens`` command, which shows token shards and fine-tuning examples as text."""

import re
from dataclasses import asdict
from typing import Annotated, Any, NamedTuple

import typer

from tokenmill import storage
from tokenmill.alignment.examples import Example, marked_texts, read_file
from tokenmill.api.options import Output
from tokenmill.cli.command import command
from tokenmill.errors import ConfigError
from tokenmill.executors.references.model_names import open_hub_model, path_or_hub
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.history import locate_output
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.provenance import OriginFinder
from tokenmill.tokens.shards import TokenShard, list_origin_tables
from tokenmill.tokens.special import END_TOKEN
from tokenmill.tokens.tokenizer import Tokenizer

_SHOWN_CHARACTERS = 2000
_TRAINING_EXAMPLES = re.compile(r"examples/(.*/)?train-[^/]*\.jsonl")
_SHOWN_IDS = 40


class _File(NamedTuple):
    name: str
    url: str


_TokenizerOption = Annotated[
    str,
    typer.Option(
        "--tokenizer",
        metavar="FILE",
        help="Decode with this tokenizer.json. Without a tokenizer, token ids are shown.",
    ),
]


@command
def tokens(
    shard: Annotated[
        str,
        typer.Argument(help="A token shard, a file of fine-tuning examples, or a run with such examples."),
    ],
    tokenizer: _TokenizerOption = "",
    end_token: Annotated[
        str, typer.Option("--end-token", metavar="TOKEN", help="Name the token that ends a document.")
    ] = END_TOKEN,
    first: Annotated[
        int, typer.Option("--offset", "--first", metavar="N", min=0, help="Skip the first N documents.")
    ] = 0,
    count: Annotated[
        int, typer.Option("--limit", "--documents", metavar="N", min=0, help="Show N documents.")
    ] = 3,
    verify: Annotated[bool, typer.Option("--verify", help="Compare the file with its checksum.")] = False,
    *,
    output: Output,
) -> None:
    """Show tokenized data as text.

    In fine-tuning examples, the tokens that count in the loss are marked.
    """
    if example_urls := _find_example_files(shard):
        if verify:
            raise ConfigError(
                "--verify works only for token shards, since example files have no checksum of their own",
                where=shard,
                fix="tokenmill verify RUN",
            )
        numbers = range(first, first + count)
        files = [
            _describe_example_file(url, tokenizer or job_tokenizer, end_token, numbers)
            for url, job_tokenizer in example_urls.items()
        ]
        texts = [example["text"] for file in files for example in file["shown"]]
        output.show({"files": files}, lambda: _print_examples(files, first), quiet="\n".join(texts))
        return

    # The path holds no fine-tuning examples, so it must be a token shard.
    token_shard = _open_shard(shard)
    if verify:
        token_shard.verify()
    decoder = (
        load_named_tokenizer(token_shard.url, token_shard.tokenizer_sha256, tokenizer, end_token)
        if tokenizer
        else None
    )
    shown_numbers = range(min(first, len(token_shard)), min(first + count, len(token_shard)))
    origins = OriginFinder(list_origin_tables([token_shard]))
    value: dict[str, Any] = {
        "documents": len(token_shard),
        "tokens": token_shard.num_tokens,
        "vocab_size": token_shard.vocab_size,
        "id_bytes": token_shard.read(0, 0).itemsize,
        "end_id": token_shard.end_id,
        "has_mask": token_shard.has_mask,
        "tokenizer": token_shard.tokenizer_sha256,
        "shown": [_describe_document(token_shard, number, decoder, origins) for number in shown_numbers],
    }
    output.show(
        value,
        lambda: _print_shard(value, first),
        quiet="\n".join(document["text"] for document in value["shown"]),
    )


def _open_shard(url: str) -> TokenShard:
    if storage.is_local(url) and storage.local_path(url).is_dir():
        raise ConfigError(
            "this is a folder, not a token shard",
            where=url,
            fix="name one file, such as RUN/jobs/tokens-*/data/train/*.tokens, or a run that has "
            "finished preparing its fine-tuning examples",
        )
    return TokenShard(url)


def load_named_tokenizer(shard: str, sha256: str, url: str, end_token: str) -> Tokenizer:
    """Load the tokenizer at ``url`` (a file, a folder or a Hub model) to decode ``shard``.

    Raises ``ConfigError`` unless its digest is ``sha256``.
    """
    end_token = "" if end_token == END_TOKEN else end_token
    url = path_or_hub(url, missing="no tokenizer was found at this path")
    if storage.is_hub_model(url):
        url = open_hub_model(url).download(has_weights=False)
    files = storage.list_files(url)
    if len(files) < 2:
        decoder = Tokenizer.load(url, end_token=end_token)
    else:
        decoder = load_tokenizer(
            [_File(file.url, file.url) for file in files], where=url, end_token=end_token
        )
    if decoder.sha256 != sha256:
        raise ConfigError(
            "the shard was made with another tokenizer",
            where=shard,
            expected=sha256,
            got=decoder.sha256,
            fix="pass the tokenizer.json that the data was tokenized with",
        )
    return decoder


def _describe_document(
    shard: TokenShard, number: int, decoder: Tokenizer | None, origins: OriginFinder
) -> dict[str, Any]:
    ids = shard.document(number)
    if decoder is None:
        ellipsis = " …" if len(ids) > _SHOWN_IDS else ""
        text = " ".join(map(str, ids[:_SHOWN_IDS].tolist())) + ellipsis
    else:
        text = decoder.decode(ids.tolist())
    end = int(shard.ends[number])
    loss_mask = shard.counted(end - len(ids), end)
    num_labels = len(ids) if loss_mask is None else int(loss_mask.sum())
    origin = asdict(origins.find(shard.origin_tables, number)) if shard.has_provenance else {}
    return {"document": number, "tokens": len(ids), "labels": num_labels, "text": text, **origin}


def _print_shard(summary: dict[str, Any], first: int) -> None:
    print(
        f"{summary['documents']:,} documents, {summary['tokens']:,} tokens of {summary['id_bytes']} bytes, "
        f"vocabulary {summary['vocab_size']:,}, tokenizer {summary['tokenizer'][:12]}"
    )
    if first >= summary["documents"]:
        print(f"\ndocument {first} does not exist: documents are numbered from 0")
    for document in summary["shown"]:
        labels = (
            "" if document["labels"] == document["tokens"] else f", {document['labels']:,} of them labels"
        )
        text = document["text"]
        shown = text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]} … ({len(text):,})"
        origin = "".join(f", {key} {document[key]}" for key in ("id", "source", "url") if document.get(key))
        print(
            f"\n--- document {document['document']}: {document['tokens']:,} tokens{labels}{origin}\n{shown}"
        )


def _find_example_files(url: str) -> dict[str, str]:
    """Return the example files to show for a path, each with the folder of its tokenizer, or "" without one.

    A .jsonl file is returned as it is. For a run, each job that made examples gives its first non-empty file.
    """
    if url.endswith(".jsonl"):
        # The job that made the examples has saved its tokenizer next to the folder `examples`.
        tokenizer = storage.join(storage.absolute(url).rpartition("/examples/")[0] or ".", "tokenizer")
        return {url: tokenizer if storage.list_names(tokenizer) else ""}
    if url.endswith(".tokens") or not is_run(url):
        return {}
    example_files = {}
    for _, folder in sorted(folders_of(url).items()):
        tokenizer = locate_output(folder, "tokenizer")
        if not tokenizer or not locate_output(folder, "examples"):
            continue
        paths = {output["name"]: output["path"] for output in (folder.manifest() or {})["outputs"]}
        files = [folder.at(paths[name]) for name in sorted(paths) if _TRAINING_EXAMPLES.fullmatch(name)]
        first_file = next(filter(_has_examples, files), "")
        if first_file:
            example_files[first_file] = tokenizer
    return example_files


def _has_examples(url: str) -> bool:
    _, lines = read_file(url)
    return bool(lines)


def _describe_example_file(url: str, tokenizer: str, end_token: str, numbers: range) -> dict[str, Any]:
    """Return a summary of an example file, with the decoded examples that have the given numbers."""
    header, lines = read_file(url)
    if not tokenizer:
        raise ConfigError(
            "no tokenizer was found for these examples",
            where=url,
            fix="--tokenizer RUN/latest/examples/tokenizer",
        )
    decoder = load_named_tokenizer(url, header["tokenizer_sha256"], tokenizer, end_token)
    shown = [
        {"example": number, **marked}
        for number, line in zip(numbers, lines[numbers.start :], strict=False)
        for marked in marked_texts(Example.parse(line), header["kind"], decoder)
    ]
    return {"file": url, "kind": header["kind"], "examples": len(lines), "shown": shown}


def _print_examples(files: list[dict[str, Any]], first: int) -> None:
    for file in files:
        print(
            f"{file['file']}\n{file['examples']:,} examples, {file['kind']}; learned tokens are within ⟦ ⟧\n"
        )
        if first >= file["examples"]:
            print(f"example {first} does not exist: examples are numbered from 0\n")
        for example in file["shown"]:
            name = f", {example['name']}" if example["name"] else ""
            counts = f"{example['tokens']:,} tokens, {example['labels']:,} learned"
            print(f"--- example {example['example']}{name}: {counts}")
            print(f"{example['text']}\n")
