"""Builds docs/ as a book, and checks the links and anchors of its HTML.

Usage: book.py FOLDER, with mdbook and lychee on the PATH. The book replaces FOLDER.

The pages are written for a checkout, so mdBook gets a copy with adjusted links. Files outside docs/
that a page links to become part of the book, below repository/. SUMMARY.md is derived from
docs/README.md, whose sections become the parts. The README.md of a folder lists that folder's pages.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
DOCS = TOP / "docs"
FRONT_PAGE = DOCS / "README.md"
IMAGES = {".png", ".svg"}
# Code is matched first, so that nothing in it counts as a link.
CODE_OR_LINK = re.compile(r"(?s:```.*?```)|`[^`]*`|\]\((?![a-z]+:)(?P<path>[^)#\s]+)")


def target_of(page, link):
    path = (page.parent / link).resolve()
    if not path.exists():
        sys.exit(f"error: {page.relative_to(TOP)} links to {link}, which does not exist")
    return path / "README.md" if (path / "README.md").exists() else path


def linked_files(page, text):
    return [target_of(page, match["path"]) for match in CODE_OR_LINK.finditer(text) if match["path"]]


def place_of(path):
    """Returns the path of a file among the sources of the book."""
    if path.name == "README.md":
        path = path.with_name("index.md")
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS)
    # A browser would download a source file instead of showing it.
    suffix = "" if path.suffix in {".md", *IMAGES} else ".txt"
    return Path(f"repository/{path.relative_to(TOP)}{suffix}")


def with_book_links(page):
    def adjust(match):
        if not match["path"]:
            return match[0]
        return "](" + os.path.relpath(place_of(target_of(page, match["path"])), place_of(page).parent)

    return CODE_OR_LINK.sub(adjust, page.read_text())


def copy_sources(folder):
    """Copies all pages, and whatever they link to. Returns the pages."""
    left, copied = list(DOCS.rglob("*.md")), set()
    while left:
        path = left.pop()
        if path in copied:
            continue
        copied.add(path)
        copy = folder / place_of(path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.is_dir():
            copy.write_bytes(subprocess.check_output(["git", "ls-files", "--", path], cwd=TOP))
        elif path.suffix == ".md":
            copy.write_text(with_book_links(path))
            left += linked_files(path, path.read_text())
        else:
            shutil.copyfile(path, copy)
    return {path for path in copied if path.suffix == ".md"}


def summary(pages):
    """Returns SUMMARY.md. A page appears where it is first linked."""
    lines, unlisted = [f"[Overview]({place_of(FRONT_PAGE)})"], pages - {FRONT_PAGE}

    def add(page, indent=""):
        if page not in unlisted:
            return
        unlisted.remove(page)
        text = page.read_text()
        title = re.search(r"^# (.+)", text, re.MULTILINE)
        lines.append(f"{indent}- [{title[1] if title else page.relative_to(TOP)}]({place_of(page)})")
        if page.name == "README.md":
            for child in linked_files(page, text):
                if child.parent == page.parent:
                    add(child, indent + "  ")

    for section in FRONT_PAGE.read_text().split("\n## ")[1:]:
        lines.append(f"\n# {section.splitlines()[0]}\n")
        for page in linked_files(FRONT_PAGE, section):
            add(page)
    if missing := sorted(str(page.relative_to(TOP)) for page in unlisted if page.is_relative_to(DOCS)):
        sys.exit(f"error: no index lists {', '.join(missing)}\n"
                 "hint: link each from docs/README.md, or from the README.md of its folder")
    lines.append("\n# From the repository\n")
    for page in sorted(unlisted):
        add(page)
    return "\n".join(lines) + "\n"


def main():
    book = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as name:
        sources = Path(name, "src")
        (sources / "SUMMARY.md").write_text(summary(copy_sources(sources)))
        shutil.copy(Path(__file__).with_name("book.toml"), name)
        built = subprocess.run(["mdbook", "build", "--dest-dir", book, name], stderr=subprocess.PIPE, text=True)
    # mdBook only warns about text such as <NAME>, which a browser would hide.
    if built.returncode != 0 or "WARN" in built.stderr:
        sys.exit(built.stderr)
    check = ["lychee", "--offline", "--include-fragments", "--no-progress", "--root-dir", book, f"{book}/**/*.html"]
    if subprocess.run(check).returncode != 0:
        sys.exit("error: the book has broken links")
    print(f"the book is in {book}/index.html")


main()
