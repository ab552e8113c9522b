"""Models of the trained filters, and the jobs that train them.

    train_classifier ──> fastText model ──> filters.classifier
    train_kenlm      ──> KenLM model    ──> filters.perplexity
    train_unigram    ──> word counts    ──> filters.unigram
    language_id      ──> lid.176.ftz    ──> filters.language      downloaded, not trained

``fasttext_model`` reads and runs fastText classifiers with the kernels of ``fasttext_kernel`` (input layer)
and ``fasttext_output``. ``fasttext_training`` trains and writes them.
"""
