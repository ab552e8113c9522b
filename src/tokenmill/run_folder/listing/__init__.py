"""Resolves an input (a path, a URL or a name) to its files, with their sizes and versions.

This package knows nothing about runs or jobs. ``options`` splits off the options after ``#``, and
``locations`` passes the rest to the module for its kind:

    commoncrawl://DUMP#first=10 ── options ── locations ──┬─ crawl         dumps and paths files
                                                          ├─ hub_dataset   a repository at one commit
                                                          ├─ repositories  checkouts of source code
                                                          ├─ samples       sample://NAME
                                                          └─ storage       files, folders, globs

``input_files`` gives the files their logical names, and ``cache`` keeps the listings during one command.
``dataset_splits`` chooses the configuration and the splits of a data set in any storage, and
``heldout_files`` finds the files that are not training data. ``file_types`` detects a file's type, and
``file_columns`` finds the columns that an input assigns to its files.

>>> from tokenmill.run_folder.listing.options import split_options
>>> location, options = split_options("crawl/*.warc.gz#share=0.05#seed=7")
>>> location, options.share, options.seed
('crawl/*.warc.gz', 0.05, 7)
"""
