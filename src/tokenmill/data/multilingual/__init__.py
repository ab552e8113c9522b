"""Language names and their shares of Common Crawl, for a recipe's ``language`` option.

    "de-DE" ──names──▶ deu_Latn ──▶ the language ID label, FineWeb2's rules, a share of Common Crawl

    names          maps a name that the user typed to FineWeb2's code, and that code to model labels
    crawl_shares   the share of Common Crawl's pages in each language

The filter thresholds for each language are in ``filters/fineweb2_languages`` and
``filters/language_thresholds``. ``recipes/corpus/language`` writes them into the configs of jobs.
"""
