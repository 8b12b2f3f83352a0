#!/bin/sh
# Makes the wheel for Python from a program that is already built: packaging/wheel.sh PROGRAM OUTPUT [OPTION OF MATURIN]...
#
# It needs maturin and cargo, and compiles nothing. On Linux, the name of the wheel says which C library the program
# needs. On Windows, use `maturin build` instead.
set -eu
root=$(cd "$(dirname -- "$0")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# A copy, because maturin moves the file.
cp "${1:?expected the path of the program mutirao}" "$work/mutirao"
output=${2:?expected a directory for the wheel}
shift 2
# maturin would name the wheel after this machine's processor, even if the ELF header says ARM64 (b7).
if [ "$(uname -sm)" = "Linux x86_64" ] && [ "$(od -An -j 18 -N 2 -t x1 "$work/mutirao")" = " b7 00" ]; then
    set -- --target aarch64-unknown-linux-gnu "$@"
fi

# maturin has no option for a program that exists. So its cargo answers `cargo rustc` as if it had just built that one.
cat >"$work/artifact.json" <<END
{"reason": "compiler-artifact", "package_id": "$(cargo pkgid --locked --manifest-path "$root/Cargo.toml" -p mutirao)",
 "manifest_path": "$root/Cargo.toml", "features": [], "fresh": true,
 "target": {"kind": ["bin"], "crate_types": ["bin"], "name": "mutirao", "src_path": "$root/src/main.rs"},
 "profile": {"opt_level": "3", "debug_assertions": false, "overflow_checks": false, "test": false},
 "filenames": ["$work/mutirao"], "executable": "$work/mutirao"}
END
cat >"$work/cargo" <<'END'
#!/bin/sh
[ "$1" = rustc ] || exec cargo "$@"
tr -d '\n' <"$(dirname "$0")/artifact.json" && echo
END
chmod +x "$work/cargo"
CARGO=$work/cargo maturin build --manifest-path "$root/Cargo.toml" --target-dir "$work/target" --auditwheel check \
    --out "$output" "$@"
