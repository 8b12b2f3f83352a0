"""Records the library of a release, from the JSON of rustdoc. In a checkout of the release:

    RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS="--cfg internals -Z unstable-options --output-format json" cargo doc --no-deps --lib
    python3 .ci/library/record.py RELEASE target/doc

It follows the re-exports of the facade into the other crates. Rustdoc leaves out what is `#[doc(hidden)]`.

It writes two files beside itself. RELEASE.rs compiles only while every path, signature, field, variant and trait
implementation exists, and nothing exhaustive has grown; add it to published.rs. RELEASE.txt lists the public names, for
surface.py; additions.txt then starts empty again. Both hold only what no other record has, so all records count
together, and none may be removed.
"""

import json
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

Json = Any

# The crate that programs use. The names of our other crates begin with it.
FACADE = "mutirao"

# Traits that stable Rust cannot name, or that no caller depends on.
IGNORED = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin", "Drop"}

# Rustdoc knows where an item of another crate is defined, which is often a private module. The first match counts.
FOREIGN = [
    (r"(?:core|alloc|std)::(collections|sync::atomic|sync::mpsc|os::fd)::(?:\w+::)*(\w+)", r"std::\1::\2"),
    (r"(?:core|alloc|std)::(\w+)::(?:\w+::)*(\w+)", r"std::\1::\2"),
    (r"serde_core::(\w+)::(\w+)", r"serde::\1::\2"),
    (r"serde_json::raw::RawValue", "serde_json::value::RawValue"),
    (r"clap_builder::(?:\w+::)*(\w+)", r"clap::\1"),
    (r"(\w+)::(?:\w+::)*(\w+)", r"\1::\2"),
]

PRELUDE = {"Box", "Clone", "Copy", "Default", "Eq", "Fn", "FnMut", "FnOnce", "From", "Into", "IntoIterator", "Iterator"}
PRELUDE |= {"Option", "Ord", "PartialEq", "PartialOrd", "Send", "Sized", "String", "Sync", "Unpin", "Vec"}

HEADER = """\
//! What {release} added to the library: this file compiles while it exists. Written by record.py; do not edit.
#![cfg_attr(rustfmt, rustfmt::skip)]
#![allow(warnings, clippy::all)]
use mutirao as m;
use std::{{fmt::Debug, hash::Hash, result::Result}};
fn any<T>() -> T {{ loop {{}} }}
trait Auto: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe {{}}
impl<T: ?Sized + Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe> Auto for T {{}}
"""
AUTO = {"Send", "Sync", "Unpin", "std::panic::UnwindSafe", "std::panic::RefUnwindSafe"}
IMPORTED = {"std::fmt::Debug", "std::hash::Hash", "std::result::Result"}


def tagged(value: Json) -> tuple[str, Json]:
    """The variant and the content of an enum in JSON."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


def renumbered(value: Json, number: Callable[[int], int]) -> Json:
    """The content of an item with other ids. It has no numbers but ids."""
    if isinstance(value, dict):
        return {key: renumbered(inner, number) for key, inner in value.items()}
    if isinstance(value, list):
        return [renumbered(inner, number) for inner in value]
    return number(value) if type(value) is int else value


def mentioned(value: Json) -> Iterator[int]:
    """The ids in a type or a path, from the outside in."""
    if isinstance(value, dict) and "id" in value:
        yield value["id"]
    if isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from mentioned(inner)


class Library:
    """The items of all our crates, and their public paths in the facade."""

    def __init__(self, documents: dict[str, Json]) -> None:
        self.crates = set(documents)
        self.numbers: dict[tuple[str, ...], int] = {}
        self.items: dict[int, Json] = {}
        self.origins: dict[int, Json] = {}
        for crate, document in documents.items():
            self.add(crate, document)

        self.paths: dict[int, list[str]] = {}
        self.walk(self.numbers["module", FACADE], "m")
        for paths in self.paths.values():
            paths.sort(key=lambda path: (path.count("::"), path))

        # A crate may implement a trait for the type of another one, so a type does not know all of its implementations.
        self.implementations: dict[int, list[Json]] = {}
        for impl in (item["inner"]["impl"] for item in self.items.values() if "impl" in item["inner"]):
            named = mentioned([impl["for"], impl["trait"]])
            owner = next((number for number in named if number in self.paths and self.is_own(number)), None)
            if owner is not None and not impl["blanket_impl"] and not impl["is_negative"]:
                self.implementations.setdefault(owner, []).append(impl)

    def add(self, crate: str, document: Json) -> None:
        """Each document has ids of its own. An item is the same in all of them if it is defined at the same path."""

        def number(local: int) -> int:
            origin = document["paths"].get(str(local))
            key = (origin["kind"], *origin["path"]) if origin else (crate, str(local))
            return self.numbers.setdefault(key, len(self.numbers))

        for local, origin in document["paths"].items():
            self.origins[number(int(local))] = origin
        for local, item in document["index"].items():
            if item["crate_id"] == 0:
                self.items[number(int(local))] = item | {"inner": renumbered(item["inner"], number)}

    def walk(self, module: int, path: str) -> None:
        for number in self.items[module]["inner"]["module"]["items"]:
            item = self.items[number]
            kind, inner = tagged(item["inner"])
            if item["visibility"] != "public" or (kind == "module" and inner["is_stripped"]):
                continue
            if kind == "use" and inner["is_glob"]:
                self.walk(inner["id"], path)
                continue
            target, name = (inner["id"], inner["name"]) if kind == "use" else (number, item["name"])
            if self.is_own(target) and target not in self.items:
                raise ValueError(f"{path}::{name} is re-exported, but the JSON of its crate does not have it")
            self.paths.setdefault(target, []).append(f"{path}::{name}")
            if self.kind(target) == "module" and self.is_own(target):
                self.walk(target, f"{path}::{name}")

    def is_own(self, number: int) -> bool:
        return number not in self.origins or self.origins[number]["path"][0] in self.crates

    def kind(self, number: int) -> str:
        return tagged(self.items[number]["inner"])[0] if number in self.items else str(self.origins[number]["kind"])

    def name(self, number: int) -> str | None:
        """How another crate names the item. `None` for a type that only appears in signatures."""
        if self.is_own(number):
            return self.paths[number][0] if number in self.paths else None
        origin = "::".join(self.origins[number]["path"])
        path = next(found.expand(public) for private, public in FOREIGN if (found := re.fullmatch(private, origin)))
        last = path.rsplit("::", 1)[1]
        return last if path in IMPORTED or (path.startswith("std::") and last in PRELUDE) else path

    def public(self, numbers: list[int | None]) -> list[Json]:
        found = [self.items[number] for number in numbers if number in self.items and number is not None]
        return [item for item in found if item["visibility"] in ("public", "default")]

    def impls(self, number: int) -> list[Json]:
        """The implementations in which this is the first public item."""
        return self.implementations.get(number, [])

    def fields(self, shape: Json) -> tuple[list[Json], bool]:
        """The public fields of a struct or variant, and whether it has others."""
        kind, inner = tagged(shape)
        if inner is None:
            return [], False
        numbers = inner if kind == "tuple" else inner["fields"]
        fields = self.public(numbers)
        return fields, len(fields) < len(numbers) or (kind != "tuple" and inner["has_stripped_fields"])

    def members(self, number: int) -> Iterator[str]:
        """The names of the fields, variants, methods and constants of an item."""
        kind, inner = tagged(self.items[number]["inner"])
        if kind == "struct":
            yield from (field["name"] for field in self.fields(inner["kind"])[0])
        elif kind == "enum":
            for variant in self.public(inner["variants"]):
                yield variant["name"]
                fields = self.fields(variant["inner"]["variant"]["kind"])[0]
                yield from (f"{variant['name']}.{field['name']}" for field in fields if not field["name"].isdigit())
        elif kind == "trait":
            yield from (member["name"] for member in self.public(inner["items"]))
        if kind in ("struct", "enum"):
            for impl in self.impls(number):
                if impl["trait"] is None:
                    yield from (member["name"] for member in self.public(impl["items"]))


class Syntax:
    """Writes types as Rust. `own` stands for `Self`. A type without a public path becomes `_`."""

    def __init__(self, library: Library, own: str = "Self") -> None:
        self.library = library
        self.own = own

    def path(self, path: Json, more: tuple[str, ...] = ()) -> str:
        name = self.library.name(path["id"])
        return "_" if name is None else name + self.arguments(path["args"], more)

    def arguments(self, arguments: Json, more: tuple[str, ...] = ()) -> str:
        if arguments is None:
            return angled(list(more))
        kind, inner = tagged(arguments)
        if kind == "parenthesized":
            return f"({', '.join(map(self.type, inner['inputs']))}){self.result(inner['output'])}"
        parts = []
        for kind, value in map(tagged, inner["args"]):
            parts.append(self.type(value) if kind == "type" else value["expr"] if kind == "const" else value)
        for constraint in inner["constraints"]:
            kind, value = tagged(constraint["binding"])
            rule = f" = {self.type(value['type'])}" if kind == "equality" else f": {self.bounds(value)}"
            parts.append(constraint["name"] + rule)
        return angled([*parts, *more])

    def result(self, output: Json) -> str:
        return "" if output is None else f" -> {self.type(output)}"

    def binder(self, parameters: Json) -> str:
        return f"for{angled([parameter['name'] for parameter in parameters])} " if parameters else ""

    def bounds(self, bounds: Json) -> str:
        parts = []
        for kind, bound in map(tagged, bounds):
            if kind == "trait_bound":
                maybe = "?" if bound["modifier"] == "maybe" else ""
                parts.append(self.binder(bound["generic_params"]) + maybe + self.path(bound["trait"]))
            elif kind == "use":
                parts.append(f"use<{', '.join(tagged(captured)[1] for captured in bound)}>")
            else:
                parts.append(bound)
        return " + ".join(parts)

    def type(self, value: Json) -> str:
        kind, inner = tagged(value)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return str({"Self": self.own, "never": "!"}.get(inner, inner))
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' if len(inner) == 1 else ''})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' if inner['is_mutable'] else ''}{self.type(inner['type'])}"
            case "impl_trait":
                return f"(impl {self.bounds(inner)})"
            case "dyn_trait":
                traits = [self.binder(part["generic_params"]) + self.path(part["trait"]) for part in inner["traits"]]
                return f"(dyn {' + '.join(filter(None, [*traits, inner['lifetime']]))})"
            case "function_pointer":
                return self.binder(inner["generic_params"]) + self.pointer(inner["sig"])
            case "qualified_path":
                as_trait = f" as {self.path(inner['trait'])}" if inner["trait"] and inner["trait"]["path"] else ""
                return f"<{self.type(inner['self_type'])}{as_trait}>::{inner['name']}"
        raise ValueError(f"unknown kind of type: {kind}")

    def signature(self, signature: Json) -> tuple[list[str], str, bool]:
        """The types of the parameters, the result, and whether that borrows from `self` under the lifetime `'s`."""
        inputs = [self.type(value) for _, value in signature["inputs"]]
        result = self.result(signature["output"])
        elided = r"&(?!')|'_"
        takes_self = bool(inputs) and signature["inputs"][0][0] == "self" and re.match(elided, inputs[0])
        if not takes_self or not re.search(elided, result):
            return inputs, result, False
        result = re.sub(r"&(?!')", "&'s ", result).replace("'_", "'s")
        return [f"&'s {inputs[0][1:]}", *inputs[1:]], result, True

    def pointer(self, signature: Json) -> str:
        inputs, result, borrows = self.signature(signature)
        binder = "for<'s> " if borrows else ""
        return f"{binder}fn({', '.join(inputs)}){result}"

    def generics(self, *all_generics: Json) -> tuple[list[str], str]:
        """The parameters, lifetimes first, and the clause with all their bounds."""
        names, rules = [], []
        for generics in all_generics:
            for parameter in generics["params"]:
                kind, inner = tagged(parameter["kind"])
                if kind == "const":
                    names.append(f"const {parameter['name']}: {self.type(inner['type'])}")
                elif not inner.get("is_synthetic"):
                    names.append(parameter["name"])
                    bounds = self.bounds(inner["bounds"]) if kind == "type" else " + ".join(inner["outlives"])
                    rules += [f"{parameter['name']}: {bounds}"] if bounds else []
            for kind, rule in map(tagged, generics["where_predicates"]):
                if kind == "bound_predicate":
                    subject = self.binder(rule["generic_params"]) + self.type(rule["type"])
                    rules.append(f"{subject}: {self.bounds(rule['bounds'])}")
        return sorted(names, key=lambda name: name[0] != "'"), f" where {', '.join(rules)}" if rules else ""


def function(syntax: Syntax, path: str, inner: Json, outer: list[Json]) -> str:
    """A statement that needs the function at `path` with this signature. `outer` are the generics around it."""
    inputs, result, borrows = syntax.signature(inner["sig"])
    is_const = inner["header"]["is_const"]
    if not inner["generics"]["params"] and "(impl " not in result and not is_const:
        return f"let _: {syntax.pointer(inner['sig'])} = {path};"
    # No pointer has such a type, so a function of the same signature passes its arguments on.
    names, rules = syntax.generics(*outer, inner["generics"])
    types = [it["name"] for it in inner["generics"]["params"] if tagged(it["kind"])[0] != "lifetime"]
    chosen = [name for name in types if not name.startswith("impl ")]
    parameters = ", ".join(f"a{number}: {value}" for number, value in enumerate(inputs))
    arguments = ", ".join(f"a{number}" for number in range(len(inputs)))
    generics = angled(["'s"] * borrows + names)
    call = f"{path}{'::' * bool(chosen)}{angled(chosen)}({arguments})"
    return f"{{ {'const ' * is_const}fn f{generics}({parameters}){result}{rules} {{ {call} }} }}"


def pattern(syntax: Syntax, path: str, item: Json, shape: Json) -> str:
    """An arm of a match that needs the fields of a struct or variant, and no others if it is exhaustive."""
    fields, has_others = syntax.library.fields(shape)
    kind = tagged(shape)[0]
    is_open = has_others or "non_exhaustive" in item["attrs"]
    names = [f"f{field['name']}" if kind == "tuple" else field["name"] for field in fields]
    names = [f"r#{name}" if name in ("type", "ref", "in", "for", "as") else name for name in names]
    if is_open or (isinstance(shape, dict) and kind != "tuple"):
        bound = [f"{name[1:]}: {name}" if kind == "tuple" else name for name in names]
        path += f" {{ {', '.join(bound + ['..'] * is_open)} }}"
    elif kind == "tuple":
        path += f"({', '.join(names)})"
    types = [syntax.type(field["inner"]["struct_field"]) for field in fields]
    return f"{path} => {{ {''.join(f'let _: {it} = {name}; ' for name, it in zip(names, types, strict=True))}}}"


def block(syntax: Syntax, generics: Json, statements: list[str]) -> Iterator[str]:
    """A function that is only compiled."""
    if statements:
        names, rules = syntax.generics(generics)
        yield f"const _: () = {{ fn check{angled(names)}(){rules} {{"
        yield from (f" {statement}" for statement in statements)
        yield "} };"


def implementations(library: Library, number: int) -> Iterator[str]:
    plain: dict[str, set[str]] = {}
    for impl in library.impls(number):
        own = Syntax(library).type(impl["for"])
        syntax = Syntax(library, own)
        members = library.public(impl["items"])
        if impl["trait"] is None:
            statements = []
            for member in members:
                kind, inner = tagged(member["inner"])
                path = f"<{own}>::{member['name']}"
                if kind == "function":
                    statements.append(function(syntax, path, inner, [impl["generics"]]))
                else:
                    statements.append(f"let _: {syntax.type(inner['type'])} = const {{ {path} }};")
            yield from block(syntax, impl["generics"], statements)
            continue
        associated = [member for member in members if "assoc_type" in member["inner"]]
        more = tuple(f"{it['name']} = {syntax.type(it['inner']['assoc_type']['type'])}" for it in associated)
        trait = syntax.path(impl["trait"], more)
        if trait.rsplit("::", 1)[-1] in IGNORED or re.search(r"\b_\b", f"{own} {trait}"):
            continue
        if impl["generics"]["params"] or "&" in own + trait:
            names, rules = syntax.generics(impl["generics"])
            needed = f"{rules}, " if rules else " where "
            chosen = angled([name for name in names if name[0] != "'"])
            bound = re.sub(r"&(?!')", "&'static ", f"{own}: {trait}")
            need = f"fn need{angled(names)}(){needed}{bound} {{}} need{'::' * bool(chosen)}{chosen}();"
            yield from block(syntax, impl["generics"], [need])
        else:
            plain.setdefault(own, set()).add(trait)
    for own, traits in plain.items():
        traits = traits - AUTO | {"Auto"} if traits >= AUTO else traits
        yield f"const _: () = {{ fn check() where {own}: {' + '.join(sorted(traits))} {{}} }};"


def trait(library: Library, path: str, inner: Json) -> Iterator[str]:
    """Implements the trait with its required methods alone, and names all methods."""
    syntax = Syntax(library, "Own")
    methods = [(member["name"], member["inner"]["function"]) for member in library.public(inner["items"])]
    yield f"const _: () = {{ struct Own; impl {path} for Own {{"
    for name, method in methods:
        if not method["has_body"]:
            inputs, result, borrows = syntax.signature(method["sig"])
            names, rules = syntax.generics(method["generics"])
            words = ["self" if word == "self" else "_" for word, _ in method["sig"]["inputs"]]
            parameters = ", ".join(f"{word}: {value}" for word, value in zip(words, inputs, strict=True))
            generics = angled(["'s"] * borrows + names)
            yield f" fn {name}{generics}({parameters}){result}{rules} {{ any() }}"
    yield "} fn check() {"
    yield from (f" {function(syntax, f'<Own as {path}>::{name}', method, [])}" for name, method in methods)
    if inner["is_dyn_compatible"]:
        yield f" let _: &dyn {path} = &Own;"
    yield "} };"


def checks(library: Library, number: int) -> Iterator[str]:
    """The Rust that needs an item under all of its paths."""
    paths = library.paths[number]
    if not library.is_own(number) or library.kind(number) == "module":
        yield from (f"use {path} as _;" for path in paths)
        return
    item = library.items[number]
    kind, inner = tagged(item["inner"])
    syntax = Syntax(library)
    if kind == "constant":
        yield from (f"const _: {syntax.type(inner['type'])} = {path};" for path in paths)
    elif kind == "function":
        nothing: Json = {"params": [], "where_predicates": []}
        yield from block(syntax, nothing, [function(syntax, path, inner, []) for path in paths])
    elif kind == "trait":
        for path in paths:
            yield from trait(library, path, inner)
    elif kind in ("struct", "enum", "type_alias"):
        arguments = angled([parameter["name"] for parameter in inner["generics"]["params"]])
        own = paths[0] + arguments
        syntax = Syntax(library, own)
        statements = [f"let _: {own} = any::<{path}{arguments}>();" for path in paths[1:]]
        if kind == "type_alias":
            statements.append(f"let _: {syntax.type(inner['type'])} = any::<{own}>();")
        elif kind == "struct":
            statements.append(f"match any::<{own}>() {{ {pattern(syntax, paths[0], item, inner['kind'])} }}")
        else:
            statements.append(f"match any::<{own}>() {{")
            for variant in library.public(inner["variants"]):
                shape = variant["inner"]["variant"]["kind"]
                statements.append(f" {pattern(syntax, paths[0] + '::' + variant['name'], variant, shape)}")
            # The page on compatibility says that a match on messages needs an arm for others.
            may_grow = "non_exhaustive" in item["attrs"] or paths[0].endswith("::wire::Body")
            statements.append(" _ => {} }" if may_grow or inner["has_stripped_variants"] else "}")
        yield from block(syntax, inner["generics"], statements)
    else:
        raise ValueError(f"{paths[0]}: unknown kind of item: {kind}")
    yield from implementations(library, number)


def rust_items(code: str) -> list[str]:
    """Splits generated Rust into its independent items. A line that begins with a space or `}` continues an item."""
    return re.findall(r".+\n(?:[ }].*\n)*", code)


def write_additions(directory: Path, release: str, code: str, names: list[str]) -> None:
    """Writes the record of a release, without the items and lines that other records have."""

    def recorded(suffix: str) -> str:
        files = directory.glob(f"*.{suffix}")
        return "".join(file.read_text() for file in files if file.stem not in (release, "additions", "published"))

    known_items = set(rust_items(recorded("rs")))
    new_items = [item for item in rust_items(code) if item not in known_items]
    new_names = sorted(set(names) - set(recorded("txt").splitlines()))
    (directory / f"{release}.rs").write_text(HEADER.format(release=release) + "".join(new_items))
    (directory / f"{release}.txt").write_text("".join(f"{line}\n" for line in new_names))


def main(release: str, directory: str) -> None:
    files = sorted(Path(directory).glob(f"{FACADE}*.json"))
    library = Library({file.stem: json.loads(file.read_text()) for file in files})
    code: list[str] = []
    names: list[str] = []
    for number, paths in sorted(library.paths.items(), key=lambda entry: entry[1]):
        code += checks(library, number)
        members = sorted(set(library.members(number))) if library.is_own(number) else []
        names += [" ".join([f"mutirao{path[1:]}", *members]) for path in paths]
    write_additions(Path(__file__).parent, release, "\n".join(code) + "\n", names)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
