"""Training: token shards in, checkpoints out.

These are the main modules. None of them imports one that is on an earlier line.

    continued, on_the_fly, trainer   the entry points of pretraining jobs
    sweep, scaling/, mixing/         find the best learning rate, model size and data mixture
    training_loop                    the training loop of one rank
    training_monitor, training_state what the loop measures and reports, and the state that it saves
    first_step/, monitoring/, hook   numerical checks, metrics and logs, evaluation during training
    planning/                        predicts speed and memory, and sizes a model
    trial, training_data             a short trial run that saves nothing; the opened token shards
    learner                          one optimizer step
    checkpointing/                   saves, restores, imports, exports and averages checkpoints
    trainer_config, shared_options   the options
    samples/                         traces a step back to its documents
    optimization/, custom/           optimizers; custom losses and callbacks
    parallel_model                   forward and backward passes, through parallel.pipeline_parallel
    loader, streams, schedules/      batches and learning rates as pure functions of the step
    gang, tracking/                  the rendezvous of the ranks; TensorBoard, W&B and other trackers

>>> from tokenmill.training.schedules.lr import LearningRateSchedule, learning_rate
>>> schedule = LearningRateSchedule(shape="cosine", peak=1e-3, warmup_tokens=100, total_tokens=1000)
>>> learning_rate(schedule, 50), learning_rate(schedule, 100)
(0.0005, 0.001)
"""
