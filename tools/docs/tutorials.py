"""Runs the commands of the tutorials and of the README, as a reader would.

Usage: tutorials.py STRIA [WORD...], as root, with aws, curl, ip and jq on the PATH. The words select
the pages whose path or section contains one of them.

The `sh` blocks of a page run in one shell, in a temporary directory that resembles a built clone.
Each page has its own network, mounts and process ids, so its ports are free and no process outlives
it. docs/internals/testing.md describes the conventions that a page follows.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
README_SECTIONS = ["Quick start", "Survive a drive failure", "Try a cluster"]
TIMEOUT_S = 600
ISOLATE = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
ELEMENT = re.compile(
    r"<!-- ci: (?P<marker>\w+) ?(?P<argument>.*?) -->"
    r"|```(?P<language>\w*)\n(?P<block>.*?)```"
    r"|\b(?:prints|shows)\s+`(?P<quote>[^`]+)`",
    re.DOTALL,
)
PLACEHOLDER = re.compile(r"\b(?:N|HOST|PATH)\b")

# The functions that the translated pages and their `run` markers call.
PRELUDE = r"""
set -euo pipefail
ip link set lo up
exec 9>&1

# Shows a command, and runs it. Its output is also kept for `expect`.
run() {
    echo "\$ $1"
    trap 'cat "$HOME/output" >&9' EXIT
    eval "$1" >"$HOME/output" 2>&1
    trap - EXIT
    cat "$HOME/output"
}

# Succeeds if the command reports a failure, as opposed to a wrong usage or a crash.
fails() {
    local status=0
    eval "$1" || status=$?
    [ "$status" = 1 ]
}

eventually() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "error: timed out waiting for: $*"; return 1; }
        sleep 0.5
    done
}

# Succeeds if the output of the command $2 matches the pattern $1.
prints() {
    eval "$2" >"$HOME/output" 2>&1 || true
    grep -qP -- "$1" "$HOME/output"
}

# Checks the output of the last command. If that is the second argument, it may be repeated.
expect() {
    grep -qP -- "$1" "$HOME/output" && return
    [ $# = 2 ] && eventually prints "$@" && return
    echo "error: the output does not match $1:"
    cat "$HOME/output"
    return 1
}

is_serving() {
    kill -0 "$server" || exit 1
    grep -qs 'Ctrl-C stops' "$HOME/server.log" && curl -s -o /dev/null http://127.0.0.1:8080/health
}

# Stands for the first terminal.
serve() {
    eval "exec $1" >"$HOME/server.log" 2>&1 &
    server=$!
    eventually is_serving
}

# The server prints its secret key only to a terminal.
root_key() {
    jq -r ".$1_key" stria-data/credentials.json
}

# Mounts an empty file system on each path.
mount_drives() {
    for path; do
        mkdir -p "$path"
        mount -t tmpfs -o size=2G tmpfs "$path"
    done
}

has_failed() {
    grep -qP "$1 .*(failed|empty)" <<<"$(stria drive list 2>&1)"
}

# Swaps a drive of the running server for an empty one.
swap_drive() {
    umount --lazy "$1"
    mount_drives "$1"
    eventually has_failed "$1"
}
"""
# Stands for Ctrl-C in the first terminal.
EPILOGUE = 'if [ -v server ]; then kill -INT "$server"; wait "$server"; fi'


def translate_block(block, must_fail):
    """Returns the lines of the script for an `sh` block, and its last command."""
    lines, commands = [], block.replace("\\\n", "").strip().splitlines()
    for number, command in enumerate(commands, 1):
        command = command.replace("AWS_ACCESS_KEY_ID=...", "AWS_ACCESS_KEY_ID=$(root_key access)")
        command = command.replace("AWS_SECRET_ACCESS_KEY=...", "AWS_SECRET_ACCESS_KEY=$(root_key secret)")
        if command.startswith("stria serve"):
            command = shlex.join(["serve", command])
        elif must_fail and number == len(commands):
            command = shlex.join(["fails", command])
        lines.append(shlex.join(["run", command]))
    return lines, commands[-1]


def translate(text):
    """Returns the script for a page."""
    lines, marker, last_command = [], None, None
    for element in ELEMENT.finditer(text):
        if element["marker"] == "run":
            lines.append(shlex.join(["run", element["argument"]]))
        elif element["marker"] == "fails" or element["marker"] == "skip" and element["argument"]:
            marker = element["marker"]
        elif element["language"] == "sh":
            if marker != "skip":
                block, last_command = translate_block(element["block"], must_fail=marker == "fails")
                lines += block
            marker = None
        elif last_command and (element["quote"] or element["language"] == "text"):
            output = (element["quote"] or element["block"]).strip().splitlines()
            # A cluster takes a while to notice a change.
            repeated = [last_command] if last_command.startswith("stria cluster status") else []
            for line in output:
                pattern = ".+".join(map(re.escape, PLACEHOLDER.split(line)))
                lines.append(shlex.join(["expect", pattern, *repeated]))
        else:
            sys.exit(f"error: cannot run or check {element[0]}\nhint: see docs/internals/testing.md")
    if not last_command:
        sys.exit("error: the page has no commands")
    return "\n".join([PRELUDE, *lines, EPILOGUE])


def run(text, stria):
    """Runs a page, and returns whether it passed."""
    with tempfile.TemporaryDirectory() as name:
        home, clone = Path(name), Path(name, "clone")
        programs = clone / "target/release"
        programs.mkdir(parents=True)
        (programs / "stria").symlink_to(stria)
        shutil.copytree(TOP / "scripts", clone / "scripts")
        for file in ["README.md", "CHANGELOG.md"]:
            shutil.copy(TOP / file, clone)
        # Otherwise curl succeeds whatever the status of the response is.
        (home / ".curlrc").write_text("fail\nno-progress-meter\n")
        (home / "page.sh").write_text(translate(text.replace("/mnt/", f"{home}/mnt/")))
        # Other tests use the same cores meanwhile.
        environment = {"HOME": name, "PATH": f"{programs}:{os.environ['PATH']}", "STRIA_PIN": "false"}
        # The end of the first process of a namespace kills all others.
        command = [*ISOLATE, "timeout", str(TIMEOUT_S), "bash", home / "page.sh"]
        if subprocess.run(command, cwd=clone, env=environment, stdin=subprocess.DEVNULL).returncode == 0:
            return True
        for log in [*home.glob("*.log"), *clone.glob("cluster-data/*.log")]:
            print(f"-- the end of {log.name}", *log.read_text().splitlines()[-5:], sep="\n")
        return False


def pages():
    """Returns the text of each tutorial and of each section of the README, by name."""
    texts = {str(path.relative_to(TOP)): path.read_text() for path in sorted(TOP.glob("docs/tutorial/*.md"))}
    sections = dict(section.split("\n", 1) for section in (TOP / "README.md").read_text().split("\n## ")[1:])
    return texts | {f"README.md, {title}": sections[title] for title in README_SECTIONS}


def main():
    stria, words = Path(sys.argv[1]).resolve(), sys.argv[2:] or [""]
    chosen = {name: text for name, text in pages().items() if any(word in name for word in words)}
    if not chosen:
        sys.exit(f"error: no page matches\nhint: the pages are {'; '.join(pages())}")
    failed = []
    for name, text in chosen.items():
        print(f"== {name}", flush=True)
        if not run(text, stria):
            failed.append(name)
    if failed:
        sys.exit(f"error: a command failed in {'; '.join(failed)}")


main()
