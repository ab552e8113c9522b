# Inference: Training of Medusa heads for speculative decoding
#
# The heads propose draft tokens, so that a model generates several tokens per forward pass. Cai et al. 2024, "Medusa",
# arXiv 2401.10774: the model is frozen (Medusa-1, section 2.2.1). The heads predict best on text like their training
# data: for a chat model use its own answers.
#
#     tokenmill run medusa --run-dir runs/heads --model MODEL --data "texts/*.jsonl"
#     tokenmill generate MODEL --draft runs/heads "Once upon a time"
#
# On a GPU: --gpus 1
name: medusa

inputs:
  checkpoint: null  # a checkpoint, RUN:train.checkpoint, a Hugging Face folder or a GGUF file
  tokenizer: null  # of a checkpoint: RUN:tokenizer.tokenizer; external models have their own
  documents: null  # training text for the heads

options: [text-column, validation-share]

jobs:
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: documents, tokenizer: tokenizer}
    sharding: {over: documents}
  heads:
    entry: tokenmill.inference.speculative.medusa_training.run
    inputs: {checkpoint: checkpoint, tokens: tokens.train}
    config: {num_heads: 3, num_steps: 1000, batch_size: 8, seq_len: 512}
    sharding: {mode: whole}
    resources: {memory_bytes: 4_000_000_000}
