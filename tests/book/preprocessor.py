"""The book's mdBook preprocessor.

It replaces links to files outside docs/ with their paths, because the book lacks those files. It also installs Mermaid
into docs/, from where mdBook copies it into the book. Git ignores that file.
"""

import json
import os
import re
import shutil
import sys
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[1])]
from system import ROOT  # noqa: E402
from system.harness.tools import npm_package  # noqa: E402

LINK = re.compile(r"\[([^\]]+)\]\((\.\./[^)#]+)[^)]*\)")


def replace(link, page):
    path = os.path.normpath(os.path.join("docs", os.path.dirname(page), link[2]))
    if path.startswith("docs/"):
        return link[0]
    is_file_name = f"/{path}".endswith("/" + link[1].strip("`/"))
    return f"`{path}`" if is_file_name else f"{link[1]} (`{path}`)"


def rewrite(item):
    if chapter := item.get("Chapter"):
        chapter["content"] = LINK.sub(lambda link: replace(link, chapter["path"]), chapter["content"])
    return item


def install_mermaid():
    source = npm_package("mermaid") / "dist/mermaid.min.js"
    installed = ROOT / "docs/mermaid.min.js"
    # Writing the file again would make `mdbook serve` build again.
    if not installed.exists() or installed.read_bytes() != source.read_bytes():
        shutil.copyfile(source, installed)


# mdBook first runs `supports RENDERER`, which must succeed.
if len(sys.argv) == 1:
    install_mermaid()
    _context, book = json.load(sys.stdin, object_hook=rewrite)
    json.dump(book, sys.stdout)
