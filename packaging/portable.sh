#!/bin/sh
# Builds and checks programs for Linux that run with glibc 2.28, as on the clusters that have RHEL 8:
#
#   packaging/portable.sh COMMAND...           runs a build, such as `cargo build`, against that library
#   packaging/portable.sh --check PROGRAM...   fails if a program needs a newer one, or does not load with that one
#
# A program needs a C library as new as the one that it was linked with. So the compiler of this machine gets the headers
# and libraries of 2.28. They come from conda-forge through micromamba, and are kept in target/glibc.
set -eu
glibc=2.28
kept=$(cd "$(dirname -- "$0")/.." && pwd)/target/glibc
machine=$(uname -m)
sysroot=$kept/$machine-conda-linux-gnu/sysroot
: "${1:?expected a command, or --check and programs}"

fetch() {
    micromamba create -y -q -p "$kept" -c conda-forge "sysroot_linux-${machine#x86_}=$glibc"
    # This machine's libgcc_s refers to newer symbols. The programs use that of the machine where they run.
    cat >"$kept/cc" <<END
#!/bin/sh
exec cc --sysroot="$sysroot" -B"$sysroot/usr/lib64" -L"$sysroot/usr/lib64" -Wl,--allow-shlib-undefined "\$@"
END
    chmod +x "$kept/cc"
}

check() {
    needed=$(readelf --version-info "$1" | grep -o 'GLIBC_[A-Z0-9_.]*' | sort -uV | tail -n 1)
    if [ "$(printf '%s\n' "$needed" GLIBC_$glibc | sort -V | tail -n 1)" != GLIBC_$glibc ]; then
        echo "error: $1 needs $needed, so it does not run with glibc $glibc. Build it through $0" >&2
        exit 1
    fi
    [ -e "$kept/libgcc/lib/libgcc_s.so.1" ] || micromamba create -y -q -p "$kept/libgcc" -c conda-forge libgcc
    # With these variables the loader resolves every symbol, and ends without running the program.
    loaded=$(LD_TRACE_LOADED_OBJECTS=1 LD_WARN=1 LD_BIND_NOW=1 "$sysroot"/lib64/ld-linux-*.so.? \
        --library-path "$sysroot/lib64:$kept/libgcc/lib" "$(realpath "$1")" 2>&1)
    if echo "$loaded" | grep -E 'not found|undefined symbol' >&2; then exit 1; fi
    echo "$1 needs $needed, and loads with glibc $glibc"
}

[ -x "$kept/cc" ] || fetch
if [ "$1" = --check ]; then
    shift
    for program; do check "$program"; done
else
    exec env CC="$kept/cc" "CARGO_TARGET_$(echo "$machine" | tr '[:lower:]' '[:upper:]')_UNKNOWN_LINUX_GNU_LINKER=$kept/cc" "$@"
fi
