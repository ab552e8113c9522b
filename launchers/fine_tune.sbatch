#!/bin/bash
# Supervised fine-tuning of all weights on 8 GPUs. Add --lora to train adapters instead.
#
#   sbatch fine_tune.sbatch --model OWNER/NAME --data conversations.jsonl [FLAG...]
#   bash fine_tune.sbatch --dry-run
#
#SBATCH --job-name=fine-tune
#SBATCH --nodes=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=400G
#SBATCH --time=8:00:00
# After a time limit, a preemption or a node failure, this script starts again, from the newest checkpoint.
#SBATCH --requeue
#SBATCH --open-mode=append
# If a job that this one depends on fails, this one leaves the queue.
#SBATCH --kill-on-invalid-dep=yes
set -e

# Load your modules and activate your environment here, unless you have done so before sbatch.

# A dry run or a smoke test without a model or data takes a small model and the sample.
if [[ $* =~ dry-run|--smoke-test && $* != *--model* ]]; then set -- --model HuggingFaceTB/SmolLM2-135M-Instruct "$@"; fi
if [[ $* =~ dry-run|--smoke-test && $* != *--data* ]]; then set -- --data sample://chat "$@"; fi

# Epochs, batch size and learning rate follow from the model and the data, unless you add their flags.
flags=(
    --executor allocation  # start one rank per GPU of these nodes, with srun
    --batch-script "$0"    # a dry run checks the header above, and plans for it
    --requeue              # at the time limit, requeue this job if it has made progress
    --run-dir runs/fine-tune
    --fill-allocation      # take the nodes, GPUs and memory that SLURM gives this job
    --save-steps 100
)
# With exec, SLURM's SIGTERM reaches tokenmill, and the job has its exit code. Your flags come last, and win.
exec tokenmill run sft "${flags[@]}" "$@"
