#!/bin/sh
# Make .venv from constraints.txt, or bring it up to date. Does nothing if it is as it should be.
#
#   tools/environment.sh               the extra `core`, for tools/quickstart and the README; no compiler
#   tools/environment.sh --test        also what the quick tests need; no compiler
#   tools/environment.sh --all         what all tests need; some of it is compiled from C++
#   tools/environment.sh --versions newest    the same in .cache/versions/newest, with today's releases
#   tools/environment.sh --versions lowest    the same in .cache/versions/lowest, with the bounds of pyproject.toml
#   PYTHON=python3.12 tools/environment.sh
#
# .venv/made_from names the pins, the project's dependencies and the interpreter that it was made from, and which
# of the three environments it is. pip's settings (index, find-links, constraints) are the user's own.
# uv installs the packages, with those settings. If it fails for .venv, pip takes over.
set -eu
cd "$(dirname "$0")/.."
python=${PYTHON:-python3}

say() {
    printf '%s\n' "$1" >&2
}
fail() {
    say "tools/environment.sh: $1"
    exit 1
}

part=all
extras=data,train,languages,gguf,serve,structured,s3,mpi,classifiers,fla,dev
versions=pinned
venv=.venv
log=.cache/environment.log
case "$*" in
'') part=quickstart extras=core ;;
--test) part=test extras=test ;;
--all) ;;
'--versions newest' | '--versions lowest') versions=$2 venv=.cache/versions/$2 log=.cache/versions/$2.log ;;
*) fail "unknown: $*; it takes --test, --all, --versions newest, --versions lowest, or nothing" ;;
esac
# These libraries need later releases of numpy, huggingface-hub, fastapi and uvicorn than tokenmill's lowest.
if [ "$part" = all ] && [ "$versions" != lowest ]; then extras=verifiers,openenv,reasoning-gym,datatrove,spacy,$extras; fi
if [ -z "${PYTHON:-}" ] && "$venv/bin/python" -c '' 2>/dev/null; then
    python=$venv/bin/python # the interpreter that was chosen last
fi

command -v "$python" >/dev/null 2>&1 ||
    fail "there is no $python on PATH: install Python 3.11 or newer, or name it: PYTHON=/path/to/python3"
"$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' ||
    fail "$("$python" -V) is too old: Python 3.11 or newer is wanted; name it: PYTHON=/path/to/python3"

wanted=$("$python" - constraints.txt pyproject.toml <<'CODE'
import hashlib, pathlib, sys, tomllib
project = tomllib.loads(pathlib.Path(sys.argv[2]).read_text())["project"]
parts = [project["dependencies"], project["optional-dependencies"], project["entry-points"], sys.version_info[:3]]
text = pathlib.Path(sys.argv[1]).read_text() + repr(parts)
print(hashlib.sha256(text.encode()).hexdigest())
CODE
)
if [ "$versions" = newest ]; then wanted="$wanted $(date +%F)"; fi # tomorrow there are newer ones
is_made() { # a larger environment has all that a smaller one has
    [ -x "$venv/bin/python" ] || return 1
    case "$(cat "$venv/made_from" 2>/dev/null || true)" in
    "$wanted $part" | "$wanted all") ;;
    "$wanted test") [ "$part" = quickstart ] ;;
    *) return 1 ;;
    esac
}
if is_made; then exit 0; fi

"$python" -c 'import ensurepip, venv' 2>/dev/null ||
    fail "$python cannot make virtual environments: install its venv module (Debian: apt-get install python3-venv)"
if [ "$part" = all ]; then # fasttext and kenlm come as C++ source
    if ! { command -v "${CXX:-c++}" || command -v g++ || command -v clang++; } >/dev/null 2>&1; then
        fail "no C++ compiler on PATH: install one (Debian: apt-get install g++ python3-dev), or set CXX"
    fi
    header=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include") + "/Python.h")')
    [ -e "$header" ] || fail "no $header: install Python's headers (Debian: apt-get install python3-dev)"
fi

began=$(date +%s)
printed=$began
if [ -t 2 ]; then interval=5; else interval=30; fi # in a log, only a slow installation shows its progress
progress() { # one line: seconds, packages, size
    now="$(($(date +%s) - began)) s"
    size="$(du -sm "$venv" 2>/dev/null | cut -f 1) MB"
    total=$(sed -n 's/^Installing collected packages: //p' "$log" | tr ',' '\n' | grep -c .) || true
    if [ "$total" -gt 0 ]; then
        done=$(find "$venv/lib" -maxdepth 4 -name '*.dist-info' -newer "$venv/started" | grep -c .) || true
        say "  $now: $done of $total packages installed, $size"
    else
        found=$(sed -n 's/^Resolved \([0-9]*\) .*/\1/p' "$log") # by uv
        [ -n "$found" ] || found=$(grep -cE '^(Collecting|Processing) ' "$log") || true
        last=$(grep -E '^ *(Collecting|Processing|Download(ing|ed)|Building|Built|WARNING: Retrying) ' "$log" |
            tail -n 1 | sed 's/^ *//; s|^Processing .*/|Processing |' | cut -c 1-70)
        if [ "$found" = 0 ]; then
            say "  $now: preparing the installer and finding packages, $size${last:+; $last}"
        else
            say "  $now: finding and downloading packages, $found so far, $size${last:+; $last}"
        fi
    fi
    if [ -z "${hinted:-}" ] && grep -qE '^(Collecting|Downloading) nvidia' "$log" && ! command -v nvidia-smi >/dev/null 2>&1; then
        hinted=yes
        say "  torch brings gigabytes of GPU libraries, and this machine has no GPU: see the head of constraints.txt for the small build"
    fi
}
with_progress() { # run a command with its output in the log and a line of progress at every interval
    "$@" >>"$log" 2>&1 &
    job=$!
    trap 'kill "$job" 2>/dev/null || true; exit 143' INT TERM HUP
    while kill -0 "$job" 2>/dev/null; do
        sleep 0.2
        if [ $(($(date +%s) - printed)) -ge "$interval" ]; then
            progress
            printed=$(date +%s)
        fi
    done
    trap - INT TERM HUP
    wait "$job"
}
give_up() { # installer
    sed -nE '/^ *(error|ERROR|×)/,$p' "$log" | tail -n 40 >&2
    fail "$1 failed: see above, and all of it in $log; without network, point PIP_INDEX_URL or PIP_FIND_LINKS at a mirror"
}

# one at a time: the second one finds the stamp
mkdir -p "$(dirname "$log")"
exec 9>"${log%.log}.lock"
if command -v flock >/dev/null 2>&1; then
    until flock -w "$interval" 9; do say "  waiting for another tools/environment.sh to end"; done
fi
if is_made; then exit 0; fi

say "making $venv with $("$python" -V) and the $versions versions: $extras"
: >"$log"
if [ "$versions" != pinned ] && [ "$("$venv/bin/python" -V 2>&1)" != "$("$python" -V)" ]; then rm -rf "$venv"; fi
if ! "$venv/bin/python" -c '' 2>/dev/null; then
    with_progress "$python" -m venv --clear "$venv" || fail "no $venv: $(tail -n 5 "$log")"
elif ! "$venv/bin/python" -c 'import pip' 2>/dev/null; then # as after `uv venv`
    "$venv/bin/python" -m ensurepip --default-pip >/dev/null || fail "no pip in $venv: see above"
fi
rm -rf "$venv/made_from" "$venv/unpacked"
mkdir -p "$venv/unpacked" # pip's downloads count in the size that is shown
touch "$venv/started"
# downloads leave a core idle; without bytecode the first call of every command takes twice as long
"$venv/bin/python" -m compileall -q src/tokenmill >/dev/null 2>&1 9>&- &
export TMPDIR="$PWD/$venv/unpacked"
# Nothing is written outside the checkout: a home folder is often small, and uv links only within a file system.
export UV_CACHE_DIR="${UV_CACHE_DIR:-$PWD/.cache/uv}" PIP_CACHE_DIR="${PIP_CACHE_DIR:-$PWD/.cache/pip}"
export CXXFLAGS="${CXXFLAGS:--O2 -g0 -DNDEBUG}" # debug symbols would only make the compiler slower
if ! with_progress "$venv/bin/python" -P tools/lib/uv_install.py "$versions" -e ".[$extras]"; then
    [ "$versions" = pinned ] || give_up uv
    mv "$log" .cache/environment-uv.log
    say "  uv failed, see .cache/environment-uv.log; pip takes over"
    with_progress "$venv/bin/python" -m pip install --disable-pip-version-check --no-compile --progress-bar off \
        -c constraints.txt -e ".[$extras]" || give_up pip
fi
wait
rm -rf "$venv/unpacked"
printf '%s %s\n' "$wanted" "$part" >"$venv/made_from"
say "  $(($(date +%s) - began)) s: $venv is ready, $(du -sm "$venv" | cut -f 1) MB"
