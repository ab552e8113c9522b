# Inference: Quantization to 8, 5, 4 and 3 bits, with GPTQ, compared
#
# One model with weights of 32, 8, 5, 4 and 3 bits: size, perplexity, benchmark scores and speed, in a table and a plot.
# GPTQ calibrates on 90 % of the documents; the rest is held out. Each quantized model is the output of the job named
# after it.
#
#     tokenmill run quantize --run-dir runs/bits --model MODEL --data "texts/*.jsonl"
name: quantize

inputs:
  checkpoint: null  # a checkpoint, RUN:train.checkpoint, a Hugging Face folder or a GGUF file
  tokenizer: null  # of a checkpoint: RUN:tokenizer.tokenizer; external models have their own
  documents: null  # text for calibration and perplexity
  items: []  # multiple-choice benchmarks, by name or as files, as for the recipe evaluate

options: [text-column, validation-share]

jobs:
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: documents, tokenizer: tokenizer}
    config: {heldout_share: 0.1}
    sharding: {over: documents}

  # GPTQ, arXiv 2210.17323
  round-4:
    entry: tokenmill.inference.quantization.gptq.run
    inputs: {checkpoint: checkpoint, tokens: tokens.train}
    config: {bits: 4}
    sharding: {mode: whole}
    resources: {memory_bytes: 4_000_000_000}
  round-3:
    entry: tokenmill.inference.quantization.gptq.run
    inputs: {checkpoint: checkpoint, tokens: tokens.train}
    config: {bits: 3}
    sharding: {mode: whole}
    resources: {memory_bytes: 4_000_000_000}
  # The same grid without GPTQ, to see what it gains
  plain-4:
    entry: tokenmill.inference.quantization.gptq.run
    inputs: {checkpoint: checkpoint, tokens: tokens.train}
    config: {bits: 4, rounding: nearest}
    sharding: {mode: whole}
    resources: {memory_bytes: 4_000_000_000}
  plain-3:
    entry: tokenmill.inference.quantization.gptq.run
    inputs: {checkpoint: checkpoint, tokens: tokens.train}
    config: {bits: 3, rounding: nearest}
    sharding: {mode: whole}
    resources: {memory_bytes: 4_000_000_000}
  gptq-4:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: round-4.checkpoint, tokenizer: tokenizer}
    config: {dtype: gptq}
    sharding: {mode: whole}
  gptq-3:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: round-3.checkpoint, tokenizer: tokenizer}
    config: {dtype: gptq}
    sharding: {mode: whole}
  nearest-4:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: plain-4.checkpoint, tokenizer: tokenizer}
    config: {dtype: gptq}
    sharding: {mode: whole}
  nearest-3:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: plain-3.checkpoint, tokenizer: tokenizer}
    config: {dtype: gptq}
    sharding: {mode: whole}

  # Files for llama.cpp
  gguf-q8_0:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: checkpoint, tokenizer: tokenizer}
    config: {dtype: q8_0, format: gguf}
    sharding: {mode: whole}
  gguf-q5_0:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: checkpoint, tokenizer: tokenizer}
    config: {dtype: q5_0, format: gguf}
    sharding: {mode: whole}
  gguf-q4_0:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: checkpoint, tokenizer: tokenizer}
    config: {dtype: q4_0, format: gguf}
    sharding: {mode: whole}

  compare:
    entry: tokenmill.evaluation.analysis.weights.run
    inputs:
      checkpoint: checkpoint
      heldout: tokens.heldout
      items: items
      tokenizer: tokenizer
      gptq-4: gptq-4.model
      gptq-3: gptq-3.model
      nearest-4: nearest-4.model
      nearest-3: nearest-3.model
      gguf-q8_0: gguf-q8_0.model
      gguf-q5_0: gguf-q5_0.model
      gguf-q4_0: gguf-q4_0.model
    config:
      formats:
        float32: {}
        int8: {weights: int8}
        int4: {weights: int4}
        nf4: {weights: nf4}
        GPTQ, 4 bits: {input: gptq-4}
        GPTQ, 3 bits: {input: gptq-3}
        nearest, 4 bits: {input: nearest-4}
        nearest, 3 bits: {input: nearest-3}
        GGUF, Q8_0: {input: gguf-q8_0}
        GGUF, Q5_0: {input: gguf-q5_0}
        GGUF, Q4_0: {input: gguf-q4_0}
    sharding: {mode: whole}
    resources: {memory_bytes: 4_000_000_000}
