"""Send a job's metrics to experiment trackers: W&B, TensorBoard, MLflow and trackio.

``target`` derives the id, name and config of the job's run in a tracker. ``tracked_job`` keeps the logged
steps in memory, and one ``sender`` thread for each tracker passes them to its client in ``clients``.

A client reports the last step that its tracker has, and is sent the history after that step. So a restart, an
outage and ``tokenmill sync`` are all handled in the same way.
"""
