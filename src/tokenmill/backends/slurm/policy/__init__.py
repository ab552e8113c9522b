"""The rules that keep a run's jobs and controllers within the user's limits on a cluster."""
