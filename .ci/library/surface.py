"""Checks that the library has no public name but those in the lists (*.txt) beside this file:

    RUSTDOCFLAGS="--cfg internals" cargo doc --no-deps && python3 .ci/library/surface.py target/doc

It reads the pages of rustdoc, which show a re-exported type with all its fields, variants and methods, whatever crate
they are in, and leave out what is `#[doc(hidden)]`. That nothing is lost is checked by the .rs files beside this one.
"""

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


def listed(directory: Path) -> set[str]:
    """Each line of a list is a path, followed by the names of its members."""
    names = set()
    for file in directory.glob("*.txt"):
        for line in file.read_text().splitlines():
            if line and not line.startswith("#"):
                path, *members = line.split()
                names |= {path, *(f"{path} {member}" for member in members)}
    return names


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


def main(pages: str) -> int:
    found = set(documented(Path(pages) / "mutirao", "mutirao"))
    if "mutirao::wire::Message body" not in found:
        print("the pages lack the fields of wire::Message: build them with --cfg internals, or adapt this script")
        return 1
    new = sorted(found - listed(Path(__file__).parent))
    print(f"{len(found)} public names, {len(new)} of them not listed", *new, sep="\n  ")
    if new:
        print("Make them private or #[doc(hidden)]. To publish them for good, add them to .ci/library/additions.txt.")
    return 1 if new else 0


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(main(sys.argv[1]))
