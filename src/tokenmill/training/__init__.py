"""Training: token shards in, checkpoints out.

    trainer            the entry; trainer_config has its options
       ▼
    training_loop ──►  training_state and checkpointing/, gang, training_data, first_step/, hook, monitoring/
       ▼
    learner       ──►  loader, streams, schedules/, then gradient reduction and optimization/
       ▼
    parallel_model     forward and backward passes, through parallel.pipeline_parallel

``planning`` predicts speed and memory; ``scaling`` finds the best training for a budget, and ``mixing`` the
best data mixture, with short runs of ``trial``. The other entries are on_the_fly, sizing, sweep, and
pretrained and average in checkpointing. ``samples`` leads from a step back to its documents.

>>> from tokenmill.training.schedules.lr import LearningRateSchedule, learning_rate
>>> schedule = LearningRateSchedule(shape="cosine", peak=1e-3, warmup_tokens=100, total_tokens=1000)
>>> learning_rate(schedule, 50), learning_rate(schedule, 100)
(0.0005, 0.001)
"""

__all__: list[str] = []
