"""Inference: log-likelihood scoring and text generation.

    resolving        turns a model name into a ResolvedModel
    named_weights    decides which weights RUN, RUN:JOB or RUN@STEP means, for commands and recipes
    trained_prompt   the system prompt and template options that a model was fine-tuned with
    loading          checkpoint, HF folder or GGUF ─▶ stored_weights ─▶ engine, with memory_check and configs
    unfinished_runs  the error for a training run that has no checkpoint to load yet
    scoring          engine.loglikelihood ─▶ requests ─▶ packed_rows, prefix ─▶ stage (one rank's layers)
    generation/      continuous batching, KV cache and sampling, used through engine.texts
    speculative/     speculative decoding
    quantization/    4-bit and 8-bit weights
    gpu/             attention, sampling and CUDA graphs on a GPU, and copies to the device
    ranks/           tensor parallelism
    api/             requests and responses of OpenAI's API, for the server and for batch files
    endpoint/        scoring and generation through an external OpenAI-compatible API

These modules are jobs, each with an entry function ``run``: batch.job, writing (implemented in
continuations), quantization.gptq and speculative.medusa_training.

>>> from tokenmill.inference.configs import EngineConfig
>>> from tokenmill.inference.engine import Engine
>>> from tokenmill.inference.requests import ScoreRequest
>>> from tokenmill.models.presets import preset
>>> from tokenmill.models.transformer import Transformer
>>> engine = Engine(Transformer(preset("test", vocab_size=64)), EngineConfig())
>>> request = ScoreRequest(context=(1, 2), continuations=((3,), (4, 5)))
>>> [(likely, unlikely)] = engine.loglikelihood([request])
>>> likely.logprob > unlikely.logprob
True
"""
