"""Experiment trackers: W&B, TensorBoard, MLflow and trackio.

    job ──target──> the id, name and config of its run
    logged steps ──tracked_job──> history in memory ──sender, a thread each──> clients

A client says up to which step its tracker has the run, and gets the history from there on. So a restart, an
outage and ``tokenmill sync`` are the same case.
"""

__all__: list[str] = []
