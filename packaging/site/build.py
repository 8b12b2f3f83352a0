"""Builds the manual as a site that works from disk, without a network: build.py OUTPUT

The pages are written for GitHub and for editors. This script copies them, converts what MkDocs would read differently,
and adds a page for each source file or directory that they link to. The build fails on a broken link or anchor, on a
page that the navigation in mkdocs.yml omits, on pages that exceed their word limit, and on anything that a browser
would load from another host.
"""

import importlib.metadata
import json
import posixpath
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]

# The pages outside docs/, and their paths in the site.
TOP_LEVEL_PAGES = {
    "README.md": "overview.md",
    "README.pt-BR.md": "overview.pt-BR.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing/README.md",
    "protocol.md": "protocol/README.md",
    "examples/study/README.md": "study.md",
}

LAB_GUIDES = ("tutorial.md", "jobs.md", "software.md", "python.md", "gpus.md", "workflows.md", "labs.md", "how-do-i.md")

# The most words that these pages of docs/ may have together, as `wc -w` counts them.
WORD_LIMITS = {LAB_GUIDES: 9000, ("contributing/architecture.md",): 4000}

# The weight of a page in search results, by the start of its path in the site. The first match applies.
SEARCH_WEIGHTS = {
    "protocol/": 0.2,
    "contributing/": 0.2,
    "lessons/pt-BR/": 0.2,
    "overview.pt-BR.md": 0.2,
    "changelog.md": 0.3,
    "compatibility.md": 0.5,
    "benchmarks.md": 0.5,
    "commands/": 0.8,
    "reference/": 0.8,
    **dict.fromkeys(LAB_GUIDES, 1.5),
    "": 1.0,
}

# The theme scores a page's introduction up to 2.5 times higher than its sections, which would hide the answer.
INTRODUCTION_WEIGHT = 0.4

FENCE = re.compile(r"( *)(`{3,})(\w*).*")
LIST_ITEM = re.compile(r"(?:[-*]|\d+\.) ")
CODE_SPAN = re.compile(r"(`+).+?\1")
CODE_SPAN_OR_LINK = re.compile(r"(`+).+?\1|\]\((?P<target>[^)\s]+)\)")
REMOTE_RESOURCE = re.compile(r'<(?:script|img|iframe|link|source|video)\b[^>]*\b(?:src|href)="((?:\w+:)?//[^"]*)"')


class Pages:
    """Writes MkDocs' input to a directory. Paths are POSIX strings, relative to the repository or to the site."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.broken_links: list[str] = []

    def write(self, site_path: str, text: str) -> None:
        file = self.directory / site_path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")

    def add_page(self, path: str) -> None:
        site_path = TOP_LEVEL_PAGES.get(path, path.removeprefix("docs/"))
        weight = next(weight for start, weight in SEARCH_WEIGHTS.items() if site_path.startswith(start))
        self.write(site_path, f"---\nsearch: {{boost: {weight}}}\n---\n{self.convert(path, site_path)}")

    def add_source(self, path: str) -> str:
        """Adds a page that shows a file or lists a directory, and returns its path in the site."""
        # MkDocs skips hidden directories, such as .ci.
        site_path = "source/" + re.sub(r"(^|/)\.", r"\1dot-", path) + ".md"
        if (self.directory / site_path).exists():
            return site_path
        # The page exists from here on, so that links back to it end the recursion.
        self.write(site_path, "")
        source = ROOT / path
        if source.is_dir():
            # Untracked files may be private, and must not end up in a release.
            entries = subprocess.check_output(["git", "ls-files", path], cwd=ROOT, encoding="utf-8").splitlines()
            body = "".join(f"- [`{entry}`]({self.link(entry, site_path)})\n" for entry in entries)
        elif source.suffix == ".md":
            body = self.convert(path, site_path)
        else:
            text = source.read_text(encoding="utf-8", errors="replace")
            body = f"````````{source.suffix.removeprefix('.')}\n{text.rstrip()}\n````````\n"
        self.write(site_path, f"---\nsearch: {{exclude: true}}\nhide: [navigation, toc]\n---\n# `{path}`\n\n{body}")
        return site_path

    def link(self, path: str, from_site_path: str) -> str:
        """Returns the link from a page of the site to a file or directory of the repository."""
        if path in TOP_LEVEL_PAGES:
            target = TOP_LEVEL_PAGES[path]
        elif path.startswith("docs/") and (ROOT / path).is_file():
            target = path.removeprefix("docs/")
        else:
            target = self.add_source(path)
        return posixpath.relpath(target, posixpath.dirname(from_site_path) or ".")

    def convert(self, path: str, site_path: str) -> str:
        """Returns a page in MkDocs' dialect of Markdown, with its links adapted to the site."""

        def convert_link(match: re.Match[str]) -> str:
            target = match["target"]
            if target is None or target.startswith(("#", "https://", "http://")):
                return match[0]
            file, separator, anchor = target.partition("#")
            linked = posixpath.normpath(posixpath.join(posixpath.dirname(path), file))
            if linked.startswith(("../", "/")) or not (ROOT / linked).exists():
                self.broken_links.append(f"{path}: the link {target} names no file in the repository")
                return match[0]
            return f"]({self.link(linked, site_path)}{separator}{anchor})"

        lines = [""]
        open_fence = ""
        for line in (ROOT / path).read_text(encoding="utf-8").splitlines():
            fence = FENCE.fullmatch(line)
            if open_fence:
                if line.strip() == open_fence:
                    open_fence = ""
            elif fence:
                # Words after the language are for the tests that run the block.
                open_fence = fence[2]
                line = "".join(fence.groups())
            else:
                line = CODE_SPAN_OR_LINK.sub(convert_link, line)
                if line.startswith("|"):
                    # GitHub needs a backslash before a bar in a table's code, but MkDocs would show it.
                    line = CODE_SPAN.sub(lambda code: code[0].replace("\\|", "|"), line)
                if LIST_ITEM.match(line) and lines[-1][:1].strip() and not LIST_ITEM.match(lines[-1]):
                    # MkDocs starts a list only after a blank line.
                    lines.append("")
            lines.append(line)
        return "\n".join(lines) + "\n"


def reweighted(search_index: str) -> str:
    """Returns the search index with `INTRODUCTION_WEIGHT` applied."""
    index = json.loads(search_index)
    for entry in index["docs"]:
        if "#" not in entry["location"]:
            entry["boost"] *= INTRODUCTION_WEIGHT
    return json.dumps(index, separators=(",", ":"))


def finish_assets(site: Path) -> None:
    """Makes the search work from disk, and removes the theme's files that the site never loads."""
    assets = site / "assets"
    scripts = assets / "javascripts"
    [worker] = scripts.glob("workers/search.*.min.js")
    code = json.dumps(worker.read_text(encoding="utf-8"))
    adapter = (HERE / "search.js").read_text(encoding="utf-8").replace('"SEARCH_WORKER_CODE"', code)
    (assets / "search.js").write_text(adapter, encoding="utf-8")
    index_file = site / "search/search_index.json"
    index = reweighted(index_file.read_text(encoding="utf-8"))
    index_file.write_text(index, encoding="utf-8")
    # From disk, the theme loads the index as a script, because browsers do not let it fetch a file.
    (site / "search/search_index.js").write_text(f"var __index = {index}", encoding="utf-8")
    shutil.copy(HERE / "manual.css", assets)

    shutil.rmtree(scripts / "lunr")
    shutil.rmtree(scripts / "workers")
    for unused in [*assets.rglob("*.map"), *site.glob("sitemap.xml*"), site / "404.html"]:
        unused.unlink()
    licence = importlib.metadata.distribution("mkdocs-material").read_text("licenses/LICENSE")
    assert licence, "the theme's licence must be distributed with its files"
    (assets / "LICENSE.txt").write_text(f"This site uses Material for MkDocs.\n\n{licence}", encoding="utf-8")


def remote_resources(site: Path) -> list[str]:
    return [
        f"{page.relative_to(site)} loads {url}, so it would not work offline"
        for page in site.rglob("*.html")
        for url in REMOTE_RESOURCE.findall(page.read_text(encoding="utf-8"))
    ]


def exceeded_word_limits() -> list[str]:
    errors = []
    for pages, limit in WORD_LIMITS.items():
        words = sum(len((ROOT / "docs" / page).read_text(encoding="utf-8").split()) for page in pages)
        if words > limit:
            errors.append(f"{' + '.join(pages)}: {words} words, but the limit is {limit}. Shorten or move some text.")
    return errors


def build(work: Path) -> list[str]:
    """Builds the site in `work`/site, and returns the errors."""
    shutil.copy(HERE / "mkdocs.yml", work)
    shutil.copytree(ROOT / "docs", work / "docs")
    pages = Pages(work / "docs")
    for path in [*TOP_LEVEL_PAGES, *(page.relative_to(ROOT).as_posix() for page in (ROOT / "docs").rglob("*.md"))]:
        pages.add_page(path)
    if pages.broken_links:
        return pages.broken_links
    if subprocess.run([sys.executable, "-m", "mkdocs", "build", "--strict"], cwd=work).returncode != 0:
        return ["MkDocs failed. Fix the links above, or add new pages to the navigation in packaging/site/mkdocs.yml."]
    finish_assets(work / "site")
    return remote_resources(work / "site") + exceeded_word_limits()


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit("usage: build.py OUTPUT")
    output = Path(sys.argv[1])
    is_empty = output.is_dir() and not any(output.iterdir())
    if output.exists() and not is_empty and not (output / "search/search_index.js").exists():
        sys.exit(f"error: {output} exists, and is not an earlier build of the site. Choose another directory.")
    with tempfile.TemporaryDirectory() as work:
        errors = build(Path(work))
        if errors:
            sys.exit("\n".join(f"error: {error}" for error in errors))
        if output.exists():
            shutil.rmtree(output)
        shutil.copytree(Path(work) / "site", output)
    print(f"built the manual: {(output / 'index.html').resolve().as_uri()}")


if __name__ == "__main__":
    main()
