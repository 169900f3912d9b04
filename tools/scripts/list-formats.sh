#!/usr/bin/env bash
# Prints the version markers of all stored formats, and a hash of the schema of the metadata.
# The fixtures of a release keep this list, so that a later change of a format is noticed.
set -euo pipefail
cd "$(dirname "$0")/../.."
git grep -h -o -E '[A-Z_]*FORMAT[A-Z_]*: u[0-9]+ = [0-9]+' -- disk shards src/backup | LC_ALL=C sort
sha256sum shards/control/meta/src/raft/schema.txt
