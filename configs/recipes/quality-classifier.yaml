# Data: Quality filtering with a fastText classifier
#
# Trains a classifier on curated documents against raw pages, then filters pages with it. Brown et al. 2020, "Language
# Models are Few-Shot Learners", arXiv 2005.14165, appendix A: a page is kept if a sample of a Pareto distribution
# (alpha 9) exceeds 1 - score, so that some pages of low score are kept.
#
# The model is that of DataComp-LM (Li et al. 2024, arXiv 2406.11794, section 4.4): fastText with word bigrams. That
# work keeps the best tenth instead: in the job chosen, replace the sampling by {kind: classifier, keep: [{label: good,
# min_score: ...}]}.
#
#     tokenmill run quality-classifier --good DOCUMENTS --crawl "CRAWL/*.warc.gz"
name: quality-classifier

inputs:
  good: null            # high-quality documents: JSON lines with a text, for example of Wikipedia
  crawl: null           # WARC files: the pages to filter, and the negative examples
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  language_model: []    # lid.176.ftz of fastText; else it is downloaded once
  # Blocklists of domains, URLs and words: the small open one of this project, or yours, such as the blacklists of
  # the University of Toulouse, unpacked: --url-lists blacklists
  url_lists: configs/data/url_lists

options: [text-column]

jobs:
  url_list:
    entry: tokenmill.data.url_jobs.run_compile
    inputs: {lists: url_lists}
    sharding: {mode: whole}
  pages:
    entry: tokenmill.data.pipeline.run
    inputs: {source: crawl, lists: url_list.lists}
    config:
      reader: {input: source}
      blocks:
        - {kind: url, list_path: "input:lists"}
        - {kind: extract, extractor: trafilatura, favour_precision: true}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65}
    sharding: {over: source}
  # Good documents of the same language, so that the classifier does not learn languages.
  examples:
    entry: tokenmill.data.pipeline.run
    inputs: {source: good}
    config:
      blocks:
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65}
  train:
    entry: tokenmill.data.trained.train_classifier.run
    inputs: {good: examples.documents, bad: pages.documents}
    config: {labels: [good, bad], heldout_share: 0.1, epochs: 100}  # for some hundreds of examples; 5 for 100,000
    sharding: {mode: whole}
  # Alpha 9 was chosen for the scores of the paper's classifier; trained on a few hundred documents ours gives low
  # scores to most pages, and about one in a hundred stays. A smaller alpha keeps more.
  chosen:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: pages.documents, model: train.model}
    config:
      reader: {input: documents}
      blocks:
        - {kind: classifier, model_path: "input:model"}
        - {kind: stochastic, score_key: classifier.good, rule: pareto, alpha: 9}
    sharding: {over: documents}
