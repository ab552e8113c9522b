"""Jobs that train or import the models that filters use. The package ``classifiers`` runs the models.

    train_classifier ──> fastText model ──> filters.classifier
    train_kenlm      ──> KenLM model    ──> filters.perplexity
    train_unigram    ──> word counts    ──> filters.unigram
    train_scorer     ──> a scorer       ──> its job run_score     from the ``ratings`` of a language model
    encoder_files    ──> encoder.tar    ──> filters.encoder       imported, not trained

``agreement`` compares a scorer with held-out ratings.
"""
