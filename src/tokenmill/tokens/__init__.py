"""Tokenizers, token shards, and the order of training samples.

    text ──► tokenizer ──► ids ──► shards (.tokens files) ──► mixture: sample index ──► (source, position)
             └ engine: the fast encoder        │
                                    merge: shuffled, of one size
                                    megatron: .bin and .idx, and back
                                    packing: which documents share a sequence; block_packing: at any size

``files`` loads a tokenizer from a job's input or a GGUF file, ``special`` reads its special tokens, and
``prompts`` applies its chat template; ``chat`` has conversations with reasoning and tools. ``gguf_*`` and
``sentencepiece_file`` convert other tokenizer formats. ``given`` puts an existing tokenizer into a recipe,
and ``origins`` finds that of an input before a run. ``new_tokens`` adds tokens to one. Shards are read
through ``ranges``; ``foreign`` and ``foreign_ids`` read the token files of Megatron, OLMo and datatrove in
their place. ``provenance`` leads from a shard's documents back to their ids, sources and URLs.
``usual_sizes`` has the bytes of a token, for estimates. A mixture chooses sources by ``interleaving``, and
their samples by ``shuffling``.

>>> from tokenmill.tokens.mixture import Mixture
>>> mixture = Mixture(sizes={"web": 6, "code": 2}, weights={"web": 0.75, "code": 0.25}, seed=0)
>>> [mixture.locate(index).source for index in range(8)].count("code")
2
"""

__all__: list[str] = []
