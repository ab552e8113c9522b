"""Inputs of recipes: from what a user typed to the files, models and results that a run reads.

    finder          checks the inputs when a recipe is loaded
    other_runs      ``RUN:job.port``, the result of another run
    run_results     the model, tokenizer or token shards that a run's folder stands for
    shell_paths     expands ``~`` and ``$VAR``
    data_names      decides whether ``OWNER/NAME`` is a path or a data set of the Hub
    model_names     decides whether ``OWNER/NAME`` is a path or a model of the Hub
    downloads       fetches such models for nodes without internet
    weights_origin  names the job or revision of a model
    edits           the rule for edited rows, models and code
    model_digests   the content of a model
    code_edits      the jobs whose code was edited
    task_limit      spares Common Crawl's server
    robots_records  finds the robots.txt files of a dump
    named_files     finds recipes, sites and hardware by name

>>> from tokenmill.inputs.named_files import is_path
>>> is_path("sft"), is_path("mine/sft.yaml")
(False, True)
"""

__all__: list[str] = []
