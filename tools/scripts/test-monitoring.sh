#!/usr/bin/env bash
# Tests the alerts, the dashboard and the traces of the binary in the first argument; see
# tools/monitoring/check.py. Needs root. Unpacks Debian's Prometheus and installs the Python and npm
# packages below the target directory if the machine lacks them.
set -euo pipefail
cd "$(dirname "$0")/../.."

tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/monitoring")
PATH=$PATH:$tools/usr/bin
mkdir -p "$tools"
if ! command -v promtool >/dev/null || ! command -v prometheus >/dev/null; then
    (cd "$tools" && apt-get update -qq && apt-get download prometheus && dpkg -x prometheus_*.deb .)
    # Since Debian 13, promtool has a package of its own.
    command -v promtool >/dev/null || (cd "$tools" && apt-get download promtool && dpkg -x promtool_*.deb .)
fi
[ -x "$tools/venv/bin/pip" ] || python3 -m venv "$tools/venv"
"$tools/venv/bin/pip" install --quiet --requirement tools/monitoring/requirements.txt

cp -r tools/monitoring/grafana "$tools"
dashboard=$PWD/tools/monitoring/dashboard.json
(cd "$tools/grafana" && npm install --omit=dev --legacy-peer-deps --no-audit --no-fund --silent && node check.mjs "$dashboard")

promtool check rules tools/monitoring/alerts.yml
promtool test rules tools/monitoring/alerts_test.yml
"$tools/venv/bin/python" tools/monitoring/check.py "$@"
