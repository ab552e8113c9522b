"""Encode texts with ``tokenmill`` or with ``tokenizers``, and print a checksum of the ids.

encode.py LIBRARY TOKENIZER FILE
"""

import sys
import zlib
from pathlib import Path

import numpy as np
import orjson
import tokenizers

from tokenmill.tokens.tokenizer import Tokenizer

BATCH_TEXTS = 256


def main(library: str, tokenizer_path: str, path: str) -> None:
    """Print the checksum."""
    data = Path(tokenizer_path).read_bytes()
    texts = [orjson.loads(line)["text"] for line in Path(path).read_bytes().splitlines()]
    batches = (texts[start : start + BATCH_TEXTS] for start in range(0, len(texts), BATCH_TEXTS))
    if library == "tokenmill":
        # No end token is appended, so any special token will do.
        special = [token["content"] for token in orjson.loads(data)["added_tokens"] if token["special"]]
        own = Tokenizer(data, end_token=special[0])
        parts = (own.encode_flat(batch).ids for batch in batches)
    else:
        peer = tokenizers.Tokenizer.from_buffer(data)
        peer.encode_special_tokens = True
        encoded = (peer.encode_batch_fast(batch, add_special_tokens=False) for batch in batches)
        parts = (text.ids for batch in encoded for text in batch)
    checksum = 0
    for ids in parts:
        checksum = zlib.crc32(np.asarray(ids, "<u4").tobytes(), checksum)
    print(checksum)


if __name__ == "__main__":
    main(*sys.argv[1:])
