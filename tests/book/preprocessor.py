"""An mdBook preprocessor that replaces links to files outside docs/ with their paths, because the book lacks them."""

import json
import os
import re
import sys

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


# mdBook first runs `supports RENDERER`, which must succeed.
if len(sys.argv) == 1:
    _context, book = json.load(sys.stdin, object_hook=rewrite)
    json.dump(book, sys.stdout)
