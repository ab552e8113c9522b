# Inference: Offline batch inference over a dataset
#
# Generates a completion for every row of any documents: JSON lines, CSV, Parquet, text files.
#
#     tokenmill run batch --data ROWS --model FOLDER_OR_GGUF --prompt "Explain {text} to a child."
#
# - The same table with one more column: --output answers.csv
# - On GPUs: --gpus N
# - For a model that needs several GPUs: --tp N
name: batch

inputs:
  documents: null  # rows with a text: a path, a glob or a list
  model: null      # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null  # only for a checkpoint: its tokenizer.json; other models bring theirs

options:
  - {name: prompt, key: jobs.answer.config.prompt, help: "Template of the prompt, with {text} for the row's text."}
  - {name: system, key: jobs.answer.config.system, help: System prompt.}
  - no-trained-prompt
  - text-column
  - {name: answer-column, key: jobs.answer.config.column, help: Name of the new column.}
  - json-schema
  - max-new-tokens
  - temperature
  - tp

jobs:
  answer:
    entry: tokenmill.inference.batch.job.run
    inputs: {documents: documents, checkpoint: model, tokenizer: tokenizer}
    config: {prompt: "{text}", as_chat: true}
    sharding: {over: documents}
    resources: {memory_bytes: 4_000_000_000}
