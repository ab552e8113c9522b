"""Inference: log-likelihood scoring and text generation.

    loading               loading (checkpoint, HF folder or GGUF ─▶ engine) ─▶ stored_weights, quantised;
                          memory_check, configs
    several GPUs          model_ranks (rank 0 starts its ranks) ─▶ lockstep (same calls), rank_processes
    scoring               engine.loglikelihood ─▶ requests ─▶ packed_rows, prefix ─▶ stage (one rank's layers)
    lists of prompts      generation ─▶ continuous batching; prompts and results: decoding;
                          fronts: engine.texts (by engine_protocol), stage_decoding
    continuous batching   batching (scheduler) ─▶ paged_model ─▶ stage, cpu_decoder, compiled_decoder or gpu/;
                          requests: sequences; sampling of a step: next_tokens;
                          its KV cache: pages (allocator), paged_cache (tensors, attention),
                          kv_cache (pages as equally long rows); uploads: copies to the device
    speculative decoding  speculation (verification), drafts, medusa; all within continuous batching
    logits to text        sampling, detokenise (stop strings, streaming)
    remote models         endpoint: scoring and generation through an OpenAI-compatible API

Jobs, each with an entry ``run``:

    batch                 batch_shard ─▶ batch_rows ─▶ batch_backends ─▶ batch_answers; options: batch_config;
                          a backend is batching with batch_body, or endpoint with batch_server
    writing               generation from the prompts of a config, implemented in continuations
    gptq                  quantisation of a checkpoint
    medusa_training       training of Medusa heads

>>> from tokenmill.inference.engine import Engine, EngineConfig
>>> from tokenmill.inference.requests import ScoreRequest
>>> from tokenmill.models.presets import preset
>>> from tokenmill.models.transformer import Transformer
>>> engine = Engine(Transformer(preset("test", vocab_size=64)), EngineConfig())
>>> request = ScoreRequest(context=(1, 2), continuations=((3,), (4, 5)))
>>> [(likely, unlikely)] = engine.loglikelihood([request])
>>> likely.logprob > unlikely.logprob
True
"""
