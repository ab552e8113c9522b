#!/bin/sh
# Runs a command with SLURM 24.11, that of Debian trixie; see newest.sh.
SUITE=trixie SLURM_ROOT=${TRIXIE:-} exec "$(dirname "$0")/newest.sh" "$@"
