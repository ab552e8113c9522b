"""Training: token shards in, checkpoints out.

Imports go down this list, never up.

    continued, on_the_fly, trainer   the entries of pretraining
    sweep, scaling/, mixing/         find the best learning rate, model size and data mixture
    training_loop                    the loop of one rank
    training_monitor, training_state what the loop measures and reports, and the state that it saves
    first_step/, monitoring/, hook   checks of the arithmetic, metrics and logs, evaluation during training
    planning/                        predicts speed and memory, and sizes a model
    trial, training_data             a short run that keeps nothing; the opened token shards
    learner                          one optimizer step
    checkpointing/                   saves, restores, imports, exports and averages checkpoints
    trainer_config, shared_options   the options
    samples/                         leads from a step back to its documents
    optimization/, custom/           the update of the weights; users' losses and callbacks
    parallel_model                   forward and backward passes, through parallel.pipeline_parallel
    loader, streams, schedules/      batches and learning rates as pure functions of the step
    gang, tracking/                  the rendezvous of the ranks; TensorBoard, W&B and other trackers

>>> from tokenmill.training.schedules.lr import LearningRateSchedule, learning_rate
>>> schedule = LearningRateSchedule(shape="cosine", peak=1e-3, warmup_tokens=100, total_tokens=1000)
>>> learning_rate(schedule, 50), learning_rate(schedule, 100)
(0.0005, 0.001)
"""

__all__: list[str] = []
