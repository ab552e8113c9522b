"""Inference: a trained model scores texts and writes them.

    checkpoint ─ stage ─┐                          (one rank's layers, or all)
                        ├─ engine ─ loglikelihood ──▶ scores of continuations  (requests)
    token ids ──────────┘     └──── generate ───────▶ text                     (decoding, kv_cache, sampling)
    requests that come and go ─ batching ─ paged_model ─▶ text         (plain_decoder, compiled_decoder)
    served model ─ endpoint ─────── the same, of texts

>>> from tokenmill.inference.engine import Engine, EngineConfig
>>> from tokenmill.inference.requests import Request
>>> from tokenmill.models.presets import preset
>>> from tokenmill.models.transformer import Transformer
>>> engine = Engine(Transformer(preset("test", vocab_size=64)), EngineConfig())
>>> [(likely, unlikely)] = engine.loglikelihood([Request(context=(1, 2), continuations=((3,), (4, 5)))])
>>> likely.logprob > unlikely.logprob
True
"""
