# Data: Prompts for synthetic data, from seed documents
#
# Clusters the documents by topic, then writes a prompt for some pairs of audience and format. After Cosmopedia (Ben
# Allal et al. 2024, huggingface.co/blog/cosmopedia): web samples in topic clusters, conditioned on audience and format.
# The prompts are documents, for a batch inference job.
#
#     tokenmill run synthetic-prompts --data DOCUMENTS
name: synthetic-prompts

inputs:
  seeds: null  # documents of one language: JSON lines with a text

options: [text-column]

jobs:
  topics:
    entry: tokenmill.data.selection.topic_jobs.run_topics
    inputs: {documents: seeds}
    config:
      num_documents: 5000
      shape: {num_topics: 24, num_terms: 1024}
    sharding: {mode: whole}
  prompts:
    entry: tokenmill.data.selection.prompts.run_prompts
    inputs: {documents: seeds, topics: topics.topics}
    config: {prompts_per_seed: 3, extract_characters: 1200}
    sharding: {over: documents}
