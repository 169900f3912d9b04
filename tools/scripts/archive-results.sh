#!/usr/bin/env bash
# Writes stria-0.1-results.tar.gz into the current directory: the raw measurements from the
# development of 0.1, which are kept only in the git history.
set -euo pipefail

commit=d942b9747aa195fc9a70369ae453de799d9afb9f
name=stria-0.1-results
top=$(dirname "$0")/../..

if ! git -C "$top" cat-file -e "$commit" 2>/dev/null; then
    echo "error: this checkout lacks commit $commit" >&2
    echo "hint: use a full clone, or run 'git fetch --unshallow'" >&2
    exit 1
fi
git -C "$top" archive --prefix="$name/" --output="$PWD/$name.tar.gz" "$commit:perf/results/0.1"
