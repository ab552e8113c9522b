# Data: Perplexity filtering with KenLM, as in CCNet
#
# Buckets pages by their perplexity under a language model of high-quality text. Wenzek et al. 2020, "CCNet",
# arXiv 1911.00359, sections 3.3 and 4: 5-grams with modified Kneser-Ney smoothing, trained on Wikipedia, and pages
# split into head, middle and tail.
#
# CCNet's thresholds are the terciles of its own crawl; those here suit a model of a few hundred documents, which gives
# all other text a high perplexity: check the metadata of the job scored, then set yours. CCNet tokenizes with
# SentencePiece; we use words unless sentencepiece_path is set. Needs KenLM's programs lmplz and build_binary.
#
#     tokenmill run perplexity --good DOCUMENTS --crawl "CRAWL/*.warc.gz"
name: perplexity

inputs:
  good: null            # high-quality documents: JSON lines with a text, for example of Wikipedia
  crawl: null           # WARC files: the pages to score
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
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.5}
    sharding: {over: source}
  examples:
    entry: tokenmill.data.pipeline.run
    inputs: {source: good}
    config:
      blocks:
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.5}
  train:
    entry: tokenmill.data.trained.train_kenlm.run
    inputs: {documents: examples.documents}
    config: {order: 5, programs: ""}  # a folder with lmplz and build_binary, or "" for those on PATH
    sharding: {mode: whole}
  scored:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: pages.documents, model: train.model}
    config:
      reader: {input: documents}
      blocks:
        - {kind: perplexity, model_path: "input:model", head_below: 2000, tail_above: 6000, keep: [head, middle]}
    sharding: {over: documents}
