"""Resolve the inputs of recipes, from what a user typed to the files, models and results that a run reads.

    finder            checks the inputs when a recipe is loaded
    other_runs        resolves ``RUN:job.port``, the result of another run
    run_results       finds the model, tokenizer or token shards that a run folder refers to
    checkpoint_names  resolves ``RUN@STEP``, ``RUN@best`` and ``RUN@all``
    adapter_names     recognizes a PEFT adapter, and finds its base model
    shell_paths       expands ``~`` and ``$VAR``
    data_names        decides whether ``OWNER/NAME`` is a path or a data set on the Hub
    model_names       decides whether ``OWNER/NAME`` is a path or a model on the Hub
    downloads         fetches Hub models for nodes without internet access
    weights_origin    describes which job or revision a model comes from
    edits             decides what happens when rows, models or code were edited
    model_digests     computes a digest of a model's content
    code_edits        finds the jobs whose code was edited
    task_limit        limits the load on Common Crawl's server
    robots_records    finds the robots.txt files of a Common Crawl dump
    named_files       finds recipes, sites and hardware by name

>>> from tokenmill.executors.references.named_files import is_path
>>> is_path("sft"), is_path("mine/sft.yaml")
(False, True)
"""
