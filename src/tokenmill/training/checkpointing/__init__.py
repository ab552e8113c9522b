"""Save, load, import, export and merge the checkpoints of training runs.

The main modules are:
checkpointer        saves and restores a run's checkpoints, with the helpers in ``saving``
previous_run        finds an earlier job whose checkpoint a run can continue from
pretrained          the jobs that import and export models, with options in ``pretrained_config``
importing           does the work of an import
exporting           does the work of an export
exportable          refuses an export that other programs could not load
average             merges models by averaging their weights
new_tokens          grows a model's vocabulary
"""
