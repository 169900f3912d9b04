#!/usr/bin/env bash
# Installs the pinned MinIO, mc, Vault, moto, mdBook and lychee below the target directory, with links in tools/bin
# there. With arguments, installs only the named programs. Needs micromamba and python3.
set -euo pipefail
cd "$(dirname "$0")/../.."

tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools")
mkdir -p "$tools/bin"
wanted=" $* "

from_conda() {
    micromamba create --yes --quiet --channel conda-forge --prefix "$@"
}

from_pypi() {
    python3 -m venv --clear "$1"
    "$1/bin/pip" install --quiet --no-compile --disable-pip-version-check "${@:2}"
}

# provide PROGRAM INSTALLER PACKAGE...: the link is made last, so an interrupted install is repeated.
provide() {
    local prefix=$tools/${3//=/-}
    [[ $wanted = "  " || $wanted = *" $1 "* ]] || return 0
    if [ "$(readlink "$tools/bin/$1")" != "$prefix/bin/$1" ]; then
        rm -rf "$prefix"
        "$2" "$prefix" "${@:3}"
        ln -sf "$prefix/bin/$1" "$tools/bin/$1"
    fi
}

provide minio from_conda minio-server=2025.01.20.14.49.07
provide mc from_conda minio-client
provide mdbook from_conda mdbook=0.5.2
provide lychee from_conda lychee=0.23.0
provide vault from_conda vault=2.0.1
provide moto_server from_pypi moto==5.2.7 flask flask-cors
