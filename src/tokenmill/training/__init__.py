"""Training: token shards in, checkpoints out.

    trainer            the entry; trainer_config has its options
       ▼
    training_loop ──►  gang, auto_options, checkpointer and saving, previous_run, hook, metrics, trackers
       ▼
    learner       ──►  loader, then gradient reduction, clipping, guard, optimizer
       ▼
    parallel_model     forward and backward passes, through parallel.pipeline_parallel

batch_schedule, lr_schedule and mixture_schedule are pure functions of consumed tokens. ``planning`` predicts
speed and memory. The other entries are on_the_fly, pretrained, sizing and sweep.

>>> from tokenmill.training.lr_schedule import LearningRateSchedule, learning_rate
>>> schedule = LearningRateSchedule(shape="cosine", peak=1e-3, warmup_tokens=100, total_tokens=1000)
>>> learning_rate(schedule, 50), learning_rate(schedule, 100)
(0.0005, 0.001)
"""
