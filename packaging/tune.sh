#!/bin/sh
# Builds the programs that the release for Linux on x86-64 ships: packaging/tune.sh [measure] [train] [build]
#
#   measure  builds a program that counts which branches it takes
#   train    runs the short benchmarks with it, and then an idle master and worker, on 127.0.0.1:19101
#   build    compiles the programs again for those counts, into target/x86_64-unknown-linux-gnu/dist
#
# Without arguments it does all three. It needs micromamba, and the llvm-profdata of rustc's version of LLVM: on the PATH,
# or from `rustup component add llvm-tools`.
set -eu
cd "$(dirname -- "$0")/.."
target=x86_64-unknown-linux-gnu
counts=$PWD/target/tune
PATH=$(rustc --print sysroot)/lib/rustlib/$target/bin:$PATH
# Line tables would make both builds much slower. Backtraces still have names.
export CARGO_PROFILE_DIST_DEBUG=false

measure() {
    RUSTFLAGS=-Cprofile-generate packaging/portable.sh cargo build --locked --profile dist --target $target -p mutirao --bin mutirao
    mkdir -p "$counts"
    cp target/$target/dist/mutirao "$counts"
}

train() {
    rm -rf "$counts/busy" "$counts/idle"
    export LLVM_PROFILE_FILE="$counts/busy/%m.profraw"
    for bench in throughput jobs http proxy group loans gossip; do
        cargo bench --locked --profile test --bench $bench -- --smoke --no-yardsticks --node "$counts/mutirao"
    done
    "$counts/mutirao" demo

    export LLVM_PROFILE_FILE="$counts/idle/%m.profraw"
    timeout 15 "$counts/mutirao" worker --master 127.0.0.1:19101 --data-dir "$counts/idle/worker" &
    timeout 15 "$counts/mutirao" --port 19101 --data-dir "$counts/idle/master" || [ $? = 124 ]
    wait
    llvm-profdata merge --output "$counts/all.profdata" "$counts"/*/*.profraw
    llvm-profdata merge --output "$counts/idle.profdata" "$counts"/idle/*.profraw
}

# Prints a linker script that puts the functions of idle nodes side by side. Linux maps a program in pieces of 64 KiB, and
# most pieces would otherwise hold one of these functions.
layout() {
    echo 'SECTIONS { .text.idle : { *('
    llvm-profdata show --covered "$counts/idle.profdata" | sed 's/.*;//' | sort -u | sed 's/.*/.text.&* .text.hot.&* .text.unlikely.&*/'
    echo ') } } INSERT BEFORE .text;'
}

build() {
    layout >"$counts/layout.ld"
    RUSTFLAGS="-Cprofile-use=$counts/all.profdata -Clink-arg=-Wl,-T,$counts/layout.ld" \
        packaging/portable.sh cargo build --locked --profile dist --target $target -p mutirao --bins
}

[ $# -gt 0 ] || set -- measure train build
for step; do
    case $step in
        measure | train | build) $step ;;
        *) echo "error: $step is no step; expected measure, train or build" >&2 && exit 2 ;;
    esac
done
