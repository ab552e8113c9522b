"""Makes each Triton kernel subtly wrong, on the stand-in of tools/null_gpu, to judge the first-step check.

    python -m tools.faults.kernels                            # everything
    python -m tools.faults.kernels --quick                    # RoPE in every job, and two seeds
    python -m tools.faults.kernels --only 'fault/sft/swiglu'
    python -m tools.faults.kernels --only sound/ --first-seed 200    # seeds on which no limit was chosen
    python -m tools.faults.kernels --trained --only 135M/lora        # SmolLM2, with imitated kernels

    fault/JOB/KERNEL/DIRECTION/EXTENT      the job names the kernel, falls back, and gives plain mode's result
    smallest/JOB/KERNEL/DIRECTION/EXTENT   the smallest error that it finds in bfloat16
    sound/JOB/FAMILY                       false alarms: dense, expert and recurrent models; FP8, QLoRA, int4
    control/...                            every kernel has a trial; without the check a fault does harm

JOB is pretraining, sft or serving; EXTENT is all rows, last row or one rank. The first call installs the CUDA
build of torch, 5 GB. Exit code 3: there is no room for it.

--trained needs no stand-in. SIZE is 135M or 360M, METHOD is full or lora, and the dtype is bfloat16:

    SIZE/METHOD/KERNEL/DIRECTION           an error of 6 % is found in the first batch, or else one of 12.5 %
    SIZE/METHOD/sound                      alarms with sound kernels, one batch for each seed
"""

import json
import os
import re
import sys
from pathlib import Path

from tools.lib import injection
from tools.lib.program import new_row, report
from tools.null_cuda import build

NOT_RUN = 3
QUICK = "^control/|^sound/|^fault/.*/rope"


def main() -> None:
    """Build the stand-in, and let a Python on it take the place of this one."""
    parser = injection.new_parser(__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", metavar="REGEX", default="", help="only trials whose names match")
    choice.add_argument("--quick", action="store_true", help="RoPE in every job, and two seeds")
    parser.add_argument("--seeds", type=int, help="for each job and family; 100; --quick: 2; --trained: 30")
    parser.add_argument("--trained", action="store_true", help="the trials on SmolLM2 instead")
    parser.add_argument("--tokens", type=int, default=32, help="of a batch of --trained; %(default)s")
    parser.add_argument("--first-seed", type=int, default=0, help="of those; %(default)s")
    parser.add_argument("--layers", type=int, default=2, help="in sound/; medians need 4; %(default)s")
    parser.add_argument("--folder", type=Path, default=build.FOLDER, help="of the stand-in; %(default)s")
    options = parser.parse_args()
    if options.seeds is not None and options.seeds < 1:
        parser.error(f"--seeds: expected at least 1, got {options.seeds}")
    if options.first_seed < 0:
        parser.error(f"--first-seed: expected at least 0, got {options.first_seed}")
    try:
        re.compile(options.only)
    except re.error as error:
        parser.error(f"--only: expected a regular expression, got {options.only}: {error}")
    if options.tokens < 1:
        parser.error(f"--tokens: expected at least 1, got {options.tokens}")
    if options.layers < 1:
        parser.error(f"--layers: expected at least 1, got {options.layers}")
    if options.trained:
        from tools.faults.kernels import trained

        pattern, num_seeds = ("135M/lora/(rope|sound)", 2) if options.quick else (options.only, 30)
        seeds = range(options.first_seed, options.first_seed + (options.seeds or num_seeds))
        sys.exit(trained.main(pattern, seeds, options.tokens))
    if obstacle := build.obstacle(options.folder):
        report("kernel_faults", [new_row(f"not run: {obstacle}", 1, "errors", at_most=0)], table=True)
        sys.exit(NOT_RUN)
    environment = build.environment(options.folder.resolve())
    environment |= {"TRITON_INTERPRET": "1", "NULL_GPU_ARCH": "90", "CUDA_VISIBLE_DEVICES": "0,1"}
    pattern, num_seeds = (QUICK, 2) if options.quick else (options.only, 100)
    counts = {"num_seeds": options.seeds or num_seeds, "num_layers": options.layers}
    arguments = json.dumps({"pattern": pattern, "first_seed": options.first_seed, **counts})
    command = [sys.executable, "-m", "tools.null_cuda.trials.judge", arguments]
    os.execve(sys.executable, command, environment)  # noqa: S606 - this Python


if __name__ == "__main__":
    main()
