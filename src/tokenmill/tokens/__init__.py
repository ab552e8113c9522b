"""Tokenizers, token shards, and the order of training samples.

    text ──► tokenizer ──► ids ──► shards (.tokens files) ──► mixture: sample index ──► (source, position)

Tokenizers:

    tokenizer, engine        encode text; ``engine`` is the fast encoder
    byte_level               the alphabet of byte-level vocabularies, and their fast decoder
    files, special           load a tokenizer from a job's input or a GGUF file; read its special tokens
    prompts, chat            apply chat templates, also to conversations with reasoning and tools
    gguf_*                   convert GGUF tokenizers
    sentencepiece_file       convert SentencePiece tokenizers
    origins                  find the tokenizer of an input before a run starts
    new_tokens               add tokens to an existing tokenizer
    usual_sizes              the typical number of bytes per token, for estimates

Token shards:

    shards, ranges           the shard format; read byte ranges of many files
    merge                    shuffle shards and merge them into shards of one size
    megatron                 convert to and from Megatron's .bin and .idx files
    foreign, foreign_ids     read the token files of Megatron, OLMo and datatrove without conversion
    provenance               trace a shard's documents back to their ids, sources and URLs

Sample order:

    packing, block_packing   decide which documents share a sequence; ``block_packing`` is for large corpora
    mixture                  mix sources: ``interleaving`` picks the source, and ``shuffling`` the sample

>>> from tokenmill.tokens.mixture import Mixture
>>> mixture = Mixture(sizes={"web": 6, "code": 2}, weights={"web": 0.75, "code": 0.25}, seed=0)
>>> [mixture.locate(index).source for index in range(8)].count("code")
2
"""
