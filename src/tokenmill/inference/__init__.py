"""Inference: log-likelihood scoring and text generation.

    resolving      a user's name ─▶ ResolvedModel; trained_prompt: the defaults of its conversations
    loading        checkpoint, HF folder or GGUF ─▶ stored_weights ─▶ engine; memory_check, configs
                   unfinished_runs: the error for a training that has no result yet
    scoring        engine.loglikelihood ─▶ requests ─▶ packed_rows, prefix ─▶ stage (one rank's layers)
    generation/    continuous batching, KV cache, sampling; its front is engine.texts (by engine_protocol)
    speculative/   speculative decoding
    quantization/  weights of four or eight bits
    gpu/           attention, sampling and CUDA graphs on a GPU; uploads: copies to the device
    ranks/         tensor parallelism
    api/           requests and responses of OpenAI's API, for the server and for batch files
    endpoint       scoring and generation through an OpenAI-compatible API, over connections

Jobs, each with an entry ``run``: batch.job, writing (implemented in continuations), quantization.gptq,
speculative.medusa_training.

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

__all__: list[str] = []
