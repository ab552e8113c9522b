"""The Python API that ``import tokenmill`` offers, and the code that it shares with the command line.

    tokenmill.run(…)  ──▶ running ────┐
                                      ├──▶ driving ──▶ the driver and an executor
    tokenmill run …   ──▶ cli/run ────┘

These modules define the public names of ``tokenmill``::

    running             ``run`` and ``plan``
    resuming.function   ``resume``
    runs                ``open_run``: state, metrics, outputs and curves
    documents           ``read_documents``
    model               ``load_model``: generate, chat and score
    evaluating          ``evaluate``
    submitit            ``AutoExecutor``, and submitit's other names
    arguments           checks of the functions' arguments, and overrides from a mapping

These modules are shared by the functions and the commands::

    driving                     loads, checks and drives a run, and prints its results
    output_file, output_keyword the file of ``--output``, and of the keyword ``output``
    run_notices                 the warnings and estimates that are printed before a run
    resuming                    the checkpoint from which a changed training job continues
    preparing                   checks of packages and trackers, and downloads, before the first task
    threads                     the CPU threads of the jobs that run a model
    tuning                      the first check of a fine-tuning job's rows
    evaluation_options          the options of an evaluation
    evaluation_run              the run that scores models
    evaluation_models           the names of an evaluation's models, and their inputs
    following                   the rounds of ``evaluate --follow``; followed_checkpoints reads the trainings
    evaluation_table            the table of the models' scores
    training_search             the search of the models' training data for the evaluated items
    placement                   the choice of a run's executor
    passes, removal             verify, remove, training-summary and the search
    changes                     configs that changed since the run was last started
    repetition                  changed training jobs, and the options of ``repeat``
    admission, run_secrets      the reasons to refuse a run, and its secret files
    hardware                    the GPUs for which jobs are estimated and budgets are sized
    estimates, plan_view        resource estimates, and the display of a plan
    notifications, prometheus   alerts and metrics during a run
    model_options               options of loading and sampling
    used_weights                the origin of a model's weights
    evaluation_results          reading evaluation results and details from a path
    options                     options that several functions and commands share

Each option is a field of one dataclass, whose annotation also holds its flag, its help and its range. A
command exposes the field as a flag and a function as a keyword argument, so the two cannot differ.
"""
