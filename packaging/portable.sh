#!/bin/sh
# Builds and checks programs for Linux that run with glibc 2.28, as on the clusters that have RHEL 8:
#
#   packaging/portable.sh COMMAND...           runs a build, such as `cargo build`, against that library
#   packaging/portable.sh --check PROGRAM...   fails if a program needs a newer one, or does not load with that one
#
# A program needs a C library as new as the one that it was linked with. So the compiler of this machine gets the headers
# and libraries of 2.28. They come from conda-forge through micromamba, and are kept in target/glibc.
#
# With `--for aarch64` first, both work for ARM64 on another processor. That needs Debian's gcc-aarch64-linux-gnu and
# qemu-user, or their like. Cargo then builds in target/aarch64-unknown-linux-gnu.
set -eu
glibc=2.28
machine=$(uname -m)
compiler=cc
if [ "${1-}" = --for ]; then
    [ "${2:?expected a processor, such as aarch64}" = "$machine" ] || machine=$2 compiler=$2-linux-gnu-gcc
    shift 2
fi
: "${1:?expected a command, or --check and programs}"
target=$machine-unknown-linux-gnu
platform=linux-${machine#x86_}
kept=$(cd "$(dirname -- "$0")/.." && pwd)/target/glibc/$machine
sysroot=$kept/$machine-conda-linux-gnu/sysroot

fetch() {
    micromamba create -y -q -p "$kept" -c conda-forge "sysroot_$platform=$glibc"
    # This machine's libgcc_s refers to newer symbols. The programs use that of the machine where they run.
    # Debian's cross compiler looks in its own directories before the sysroot, so the headers are named too.
    cat >"$kept/cc" <<END
#!/bin/sh
exec $compiler --sysroot="$sysroot" -isystem "$sysroot/usr/include" -B"$sysroot/usr/lib64" -L"$sysroot/usr/lib64" -Wl,--allow-shlib-undefined "\$@"
END
    chmod +x "$kept/cc"
}

check() {
    needed=$(readelf --version-info "$1" | grep -o 'GLIBC_[A-Z0-9_.]*' | sort -uV | tail -n 1)
    if [ "$(printf '%s\n' "$needed" GLIBC_$glibc | sort -V | tail -n 1)" != GLIBC_$glibc ]; then
        echo "error: $1 needs $needed, so it does not run with glibc $glibc. Build it through $0" >&2
        exit 1
    fi
    [ -e "$kept/libgcc/lib/libgcc_s.so.1" ] || micromamba create -y -q -p "$kept/libgcc" -c conda-forge --platform "$platform" libgcc
    # With these variables the loader resolves every symbol, and ends without running the program.
    start="env LD_TRACE_LOADED_OBJECTS=1 LD_WARN=1 LD_BIND_NOW=1"
    [ "$compiler" = cc ] || start="qemu-$machine -E LD_TRACE_LOADED_OBJECTS=1,LD_WARN=1,LD_BIND_NOW=1"
    if ! loaded=$($start "$sysroot"/lib64/ld-linux-*.so.? --library-path "$sysroot/lib64:$kept/libgcc/lib" "$(realpath "$1")" 2>&1) ||
        echo "$loaded" | grep -qE 'not found|undefined symbol'; then
        printf 'error: %s does not load with glibc %s for %s:\n%s\n' "$1" $glibc "$machine" "$loaded" >&2
        exit 1
    fi
    echo "$1 needs $needed, and loads with glibc $glibc"
}

[ -x "$kept/cc" ] || fetch
if [ "$1" = --check ]; then
    shift
    for program; do check "$program"; done
else
    if [ "$compiler" != cc ]; then
        [ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target"
        export CARGO_BUILD_TARGET="$target"
    fi
    name=$(echo "$target" | tr - _)
    exec env "CC_$name=$kept/cc" "CARGO_TARGET_$(echo "$name" | tr '[:lower:]' '[:upper:]')_LINKER=$kept/cc" "$@"
fi
