#!/usr/bin/env bash
# A real SLURM of four nodes on this machine, each in network, UTS and mount namespaces of its own. Needs root.
#
#   scripts/slurm_testbed.sh up [DIR]     starts it, or finds it running, and prints what to export
#   scripts/slurm_testbed.sh down [DIR]   ends all of it
#
# DIR (by default /tmp/elastic-train-slurm) holds all its files, its logs in DIR/log; each has a testbed of its own.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
directory=$(cd "$OLDPWD" && realpath -m "${2:-/tmp/elastic-train-slurm}")
exec "${PYTHON:-python3}" -m scripts.testbed.slurm "${1:-}" "$directory"
