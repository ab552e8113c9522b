# Data: A quality classifier learned from a model's ratings
#
# A language model rates a sample by a rubric, a classifier learns from these model-labelled documents, and every
# document gets its expected rating as the metadata score. After Penedo et al. 2024, "The FineWeb Datasets",
# arXiv 2406.17557, section 4. The rubric, the size of the sample and the ridge regression are this project's choice.
#
#     tokenmill run learned-quality --data DOCUMENTS --model FOLDER_OR_GGUF \
#         --rubric FILE --encoder Snowflake/snowflake-arctic-embed-m
#
# - On GPUs: --set jobs.JOB.resources.gpus=1 for rate, and with an encoder for train and score
# - To drop documents too: --set jobs.score.config.min_score=2.5
name: learned-quality

inputs:
  documents: null  # documents to score: a path, a glob, a list or RUN:job.port
  model: null      # the rater, with a chat template: a Hugging Face folder or name, a GGUF file, or a checkpoint
  tokenizer: null  # only for a checkpoint: its tokenizer.json; other models bring theirs
  rubric: configs/data/rubrics/educational.txt  # a text that says what each score from 0 to 5 means
  encoder: []      # a folder or OWNER/NAME on the Hub, which gets a regression head; else fastText is trained

options: [text-column, max-new-tokens, temperature, tp]

jobs:
  sample:
    entry: tokenmill.data.trained.ratings.run_sample
    inputs: {documents: documents, rubric: rubric}
    config: {num_documents: 10000}
    sharding: {over: documents}
  rate:
    entry: tokenmill.inference.batch.job.run
    inputs: {documents: sample.documents, checkpoint: model, tokenizer: tokenizer}
    config: {prompt: "{prompt}", as_chat: true, max_new_tokens: 256, sampling: {temperature: 0}}
    sharding: {over: documents}
    resources: {memory_bytes: 4_000_000_000}
  train:
    entry: tokenmill.data.trained.train_scorer.run
    inputs: {documents: rate.documents, model: encoder}
    config: {min_rating: 0, max_rating: 5, heldout_share: 0.1}
    sharding: {mode: whole}
    resources: {time_seconds: 14400}
  score:
    entry: tokenmill.data.trained.train_scorer.run_score
    inputs: {documents: documents, scorer: train.model}
    config: {score_key: score}
    sharding: {over: documents}
