# Inference: Offline batch inference over a dataset
#
# Generates a completion for every row of any documents: JSON lines, CSV, Parquet, text files.
#
#     tokenmill run batch --set inputs.documents=ROWS --set inputs.model=FOLDER_OR_GGUF \
#         --set "jobs.answer.config.prompt=Explain {text} to a child."
#
# - On GPUs: --set jobs.answer.resources.gpus=N
# - Tensor parallelism, for N above 1: --set jobs.answer.config.engine.tp=N
name: batch

inputs:
  documents: null  # rows with a text: a path, a glob or a list
  model: null      # a Hugging Face folder, a GGUF file, or a checkpoint
  tokenizer: null  # only for a checkpoint: its tokenizer.json; other models bring theirs

jobs:
  answer:
    entry: tokenmill.inference.batch.job.run
    inputs: {documents: documents, checkpoint: model, tokenizer: tokenizer}
    config: {prompt: "{text}", as_chat: true, max_new_tokens: 512}
    sharding: {over: documents}
    resources: {memory_bytes: 4_000_000_000}
