"""Checks that the public names of the library are exactly those in api.txt, beside this file:

    cargo doc --no-deps --no-default-features -p mutirao && python3 .ci/library/surface.py target/doc

With a further argument `--write`, it rewrites api.txt instead.

It reads the pages of rustdoc, which show a re-exported type with all its fields, variants and methods, whatever crate
they are in, and leave out what is `#[doc(hidden)]`.
"""

import argparse
import re
import sys
from collections.abc import Iterator
from pathlib import Path

# Where the methods of a type end, and those of its traits begin.
TRAITS = re.compile(r'<h2 id="(?:deref-methods|[a-z]+-implementations|implementors|foreign-impls)')
MEMBER = re.compile(r' id="(?:structfield|variant|method|tymethod|associatedconstant|associatedtype)\.([\w.]+)')
ITEM = re.compile(r'<dt><a class="\w+" href="(?:\w+\.(\w+)\.html|(\w+)/index\.html)"')
# Re-exported types of other projects, whose members are not ours.
FOREIGN = {"IpNet", "Value"}
# One name per line: a path, or a path and one of its members.
RECORD = Path(__file__).with_name("api.txt")


def documented(directory: Path, module: str) -> Iterator[str]:
    """The public names in a module and below it."""
    index = (directory / "index.html").read_text()
    yield from (f"{module}::{name}" for name in re.findall(r' id="reexport\.(\w+)', index))
    yield from (f"{module}::*" for _ in re.findall(r"<code>pub use [^;]*::\*;", index))
    for item, submodule in ITEM.findall(index):
        path = f"{module}::{item or submodule}"
        yield path
        if submodule:
            yield from documented(directory / submodule, path)
        for page in directory.glob(f"*.{item}.html"):
            # The page of an alias repeats the members of its type.
            if not page.name.startswith("type.") and item not in FOREIGN:
                members = MEMBER.findall(TRAITS.split(page.read_text())[0])
                names = {member.replace(".field.", ".") for member in members}
                yield from (f"{path} {name}" for name in names if not re.search(r"\.(\d+|fields)$", name))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pages", type=Path, help="the directory that `cargo doc` has written")
    parser.add_argument("--write", action="store_true", help="record the names instead of checking them")
    arguments = parser.parse_args()

    found = set(documented(arguments.pages / "mutirao", "mutirao"))
    if "mutirao::Submit priority" not in found:
        print("found no fields in the pages of rustdoc; adapt this script to their layout")
        return 1
    if arguments.write:
        RECORD.write_text("".join(f"{name}\n" for name in sorted(found)))
        return 0

    recorded = set(RECORD.read_text().splitlines())
    if new := sorted(found - recorded):
        print("These names are new. Make them private or #[doc(hidden)], or publish them with --write:")
        print(*new, sep="\n")
    if lost := sorted(recorded - found):
        print("These names are gone. Restore them, or give the upgrade step in CHANGELOG.md and use --write:")
        print(*lost, sep="\n")
    return 0 if found == recorded else 1


if __name__ == "__main__":
    sys.exit(main())
