# Inference: Offline batch inference over a dataset
#
# Generates a completion for every row of any documents: JSON lines, CSV, Parquet, text files.
#
#     tokenmill run batch --model HuggingFaceTB/SmolLM2-135M-Instruct --data sample://maths \
#         --text-column question --prompt "Solve this step by step: {text}"
#
# - The same table with one more column: --output answers.csv
# - Eight scored samples of each row: --samples 8 --judge number
# - Only the best of them, as rows for sft or pairs for dpo: --keep best, --keep pairs
# - With a served model: --model NAME --endpoint URL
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
  - {name: samples, key: jobs.answer.config.num_samples, help: "Answers per row; the temperature then defaults to 0.6."}
  - judge
  - {name: completion-column, key: jobs.score.config.completion_column, help: Column with the right answers for the judge.}
  - {name: keep, key: jobs.score.config.select, help: "all: every sample; best: rows for sft; pairs: rows for dpo."}
  - {name: min-score, key: jobs.score.config.min_score, help: Leave out the prompts whose best score is lower.}
  - {name: endpoint, key: jobs.answer.config.endpoint.base_url, help: "Ask this OpenAI-compatible API for --model, such as http://HOST/v1."}
  - {name: api-key-file, key: secrets.ENDPOINT_API_KEY, help: File with the endpoint's API key.}
  - tp

jobs:
  answer:
    entry: tokenmill.inference.batch.job.run
    inputs: {documents: documents, checkpoint: model, tokenizer: tokenizer}
    config: {prompt: "{text}", as_chat: true}
    sharding: {over: documents}
    resources: {memory_bytes: 4_000_000_000}
  score:
    when: [jobs.score.config.judge, jobs.score.config.select, jobs.score.config.min_score]
    entry: tokenmill.evaluation.selection.job.run
    inputs: {samples: answer.samples}
    config: {writer: {format: "${jobs.answer.config.writer.format:-documents}"}}
    sharding: {over: samples}
