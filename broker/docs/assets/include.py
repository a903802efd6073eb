"""An mdBook preprocessor: replaces each line `Read this page in [NAME](PATH).` with that document."""

import json
import re
import sys
from pathlib import Path

LINK = re.compile(r"^Read this page in \[.+\]\((.+)\)\.$", re.MULTILINE)


def expand(item):
    def read_without_title(link):
        # mdBook runs a preprocessor in the directory of the book.
        document = Path(chapter["path"]).parent / link[1]
        return document.read_text(encoding="utf-8").partition("\n")[2]

    if chapter := item.get("Chapter"):
        chapter["content"] = LINK.sub(read_without_title, chapter["content"])
    return item


if sys.argv[1:2] != ["supports"]:
    _context, book = json.load(sys.stdin.buffer, object_hook=expand)
    json.dump(book, sys.stdout)
