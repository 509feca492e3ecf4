#!/usr/bin/env python3
"""Draws 60 names and 60 sentences at random, for a reader who marks what is hard to understand.

Usage: python3 xtask/sample.py SEED [COUNT]

The sample comes from `core`, `client`, `cli` and `docs`. Each name is printed with its declaration, and each sentence with its paragraph.
"""

import random
import re
import subprocess
import sys

FOLDERS = ["core/src", "client/src", "cli/src", "docs"]
COMMENT = re.compile(r"\s*//[/!]? ?(.*)")
DECLARATIONS = [
    re.compile(r"\b(?:fn|struct|enum|trait|type|const|static|mod) (?!fn\b)(\w+)"),
    re.compile(r"^\s+(?:pub(?:\(\w+\))? )?([a-z]\w*): [A-Z&\[(a-z].*,$"),  # a field or a parameter
    re.compile(r"^    ([A-Z]\w*)(?:,|\(.*\),| \{)$"),  # a variant
]


def names(path, lines):
    for number, line in enumerate(lines, 1):
        if not COMMENT.match(line):
            found = next(filter(None, (pattern.search(line) for pattern in DECLARATIONS)), None)
            if found:
                yield found[1], f"{path}:{number}", line.strip()


def paragraphs(path, lines):
    """Yields each paragraph, list item and table row, with the code that follows it."""
    text, start, in_code = [], 0, False
    for number, line in enumerate(lines + [""], 1):
        comment = COMMENT.match(line)
        prose = line if path.endswith(".md") else comment[1] if comment else ""
        in_code ^= prose.startswith("```")
        if in_code or prose.startswith(("```", "#", "<")):
            prose = ""
        if text and (not prose or re.match(r"- |\||\d+\. ", prose)):
            code = line.strip() if path.endswith(".rs") and not comment else ""
            yield " ".join(text), f"{path}:{start}", code
            text = []
        if prose:
            start = start if text else number
            text.append(prose.strip())


def sentences(path, lines):
    for paragraph, place, code in paragraphs(path, lines):
        for cell in paragraph.split(" | "):
            for sentence in re.split(r"(?<=[.!?]) (?=[A-Z`\[*])", cell.strip("|- ")):
                if len(sentence.split()) >= 4 and sentence.endswith("."):
                    yield sentence, place, f"{paragraph}  {code}".strip()


def main():
    generator = random.Random(int(sys.argv[1]))
    count = int(sys.argv[2]) if len(sys.argv) > 2 else 60
    paths = subprocess.check_output(["git", "ls-files", *FOLDERS], text=True).split()
    files = {path: open(path).read().split("\n") for path in paths if path.endswith((".rs", ".md"))}
    for title, find, suffixes in [("Names", names, ".rs"), ("Sentences", sentences, (".rs", ".md"))]:
        found = {item[0]: item for path, lines in files.items() if path.endswith(suffixes) for item in find(path, lines)}
        print(f"# {title}: {count} of {len(found)}")
        for number, (text, place, context) in enumerate(generator.sample(list(found.values()), count), 1):
            print(f"{number}. {text}\n    {place}: {context}")


main()
