#!/bin/sh
# Packs built programs for a release: packaging/pack.sh [PROGRAMS [OUTPUT [TARGET]]]
#
# PROGRAMS is the directory with `mutirao` and `node`, by default target/dist from `cargo build --locked --profile dist`.
# TARGET is by default that of this machine. Linux with another processor needs the tools that portable.sh names for it.
# OUTPUT, by default target/packages, gets:
#
#   mutirao-VERSION-TARGET.tar.gz   the programs, the manual as Markdown and as a site, and the libraries' licences; a .zip on Windows
#   mutirao_VERSION_ARCH.deb        for Linux with this machine's processor, if dpkg-dev is installed
#   mutirao-VERSION-TARGET.debug    for Linux: the symbols, which the other two lack
#   mutirao-VERSION-TARGET.sha256   the checksums of these files
#
# Building the site needs Python 3.11 or newer.
# The maintainer of the package is MAINTAINER, as `Name <address>`, or else the author of the last commit.
set -eu
umask 022
root=$(cd "$(dirname -- "$0")/.." && pwd)
programs=${1:-$root/target/dist}
output=${2:-$root/target/packages}
target=${3:-$(rustc --print host-tuple)}
case $target in *-windows-*) exe=.exe ;; *) exe= ;; esac
# For another processor: the prefix of its binutils, and the command that runs its programs.
tools='' emulator=''
case $target in
    "$(uname -m)"-*) ;;
    *-linux-gnu) tools=${target%%-*}-linux-gnu- emulator="qemu-${target%%-*} -L /usr/${target%%-*}-linux-gnu" ;;
esac

if ! [ -f "$programs/node$exe" ] || ! version=$($emulator "$programs/mutirao$exe" --version); then
    echo "error: $programs needs mutirao$exe and node$exe for $target. Build them with: cargo build --locked --profile dist" >&2
    exit 1
fi
version=${version##* }
name=mutirao-$version-$target
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/$name
made=$work/made
mkdir -p "$tree" "$made" "$output"

# manual_pages DIRECTORY NAME [COMMAND...] writes the page of a command, and those of the subcommands that it refers to.
manual_pages() (
    directory=$1 page=$2
    shift 2
    "$tree/mutirao" tool man "$@" >"$directory/$page.1"
    tr -d '\134' <"$directory/$page.1" | sed -n "s/^$page-\([a-z-]*\)(1)\$/\1/p" | while read -r command; do
        manual_pages "$directory" "$page-$command" "$@" "$command"
    done
)

# Prints the licences of the libraries in the programs, most of which demand that their text goes with each copy.
library_licences() {
    cargo tree --manifest-path "$root/Cargo.toml" --locked --package mutirao --target "$target" --edges normal,no-proc-macro \
        --prefix none --format '{p} {l}' >"$work/libraries"
    echo "mutirao contains these libraries, under these licences."
    grep -v '^mutirao' "$work/libraries" | sed 's/ (\*)$//' | sort -u | while read -r library release licence; do
        printf '\n======== %s %s: %s\n' "$library" "$release" "$licence"
        find "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$library-${release#v}" -maxdepth 1 -type f \
            \( -iname 'licen[cs]e*' -o -iname 'copying*' -o -iname 'notice*' \) >"$work/texts"
        sort "$work/texts" | while read -r text; do echo && cat "$text"; done
    done
}

debian_package() {
    deb=$work/debian/mutirao
    share=$deb/usr/share
    units=$deb/usr/lib/systemd/system
    mkdir -p "$deb/DEBIAN" "$deb/usr/bin" "$deb/usr/lib/mutirao" "$deb/usr/lib/sysusers.d" "$units" "$share/doc/mutirao" \
        "$share/man/man1" "$share/bash-completion/completions" "$share/zsh/vendor-completions" "$share/fish/vendor_completions.d"
    # The package nodejs owns the name `node` in /usr/bin and among the manual pages, so the launcher is not on the PATH.
    cp "$tree/mutirao" "$deb/usr/bin"
    cp "$tree/node" "$deb/usr/lib/mutirao"
    ln -s ../../bin/mutirao "$deb/usr/lib/mutirao"
    for unit in mutirao mutirao-worker mutirao-proxy; do
        sed 's|/usr/local/bin/|/usr/bin/|; s|install.sh creates|The package creates|' "$tree/packaging/$unit.service" >"$units/$unit.service"
    done
    # At the first boot of an image, systemd enables every unit that no preset disables.
    mkdir "$units-preset"
    printf 'disable %s.service\n' mutirao mutirao-worker mutirao-proxy >"$units-preset/80-mutirao.preset"
    cp "$root/packaging/debian/sysusers" "$deb/usr/lib/sysusers.d/mutirao.conf"
    install -D -m 644 "$root/packaging/debian/lintian-overrides" "$share/lintian/overrides/mutirao"
    "$tree/mutirao" tool completions bash >"$share/bash-completion/completions/mutirao"
    "$tree/mutirao" tool completions zsh >"$share/zsh/vendor-completions/_mutirao"
    "$tree/mutirao" tool completions fish >"$share/fish/vendor_completions.d/mutirao.fish"
    manual_pages "$share/man/man1" mutirao
    cp -R "$tree"/* "$share/doc/mutirao"
    rm "$share/doc/mutirao/mutirao" "$share/doc/mutirao/node"

    maintainer=${MAINTAINER:-$(git -C "$root" log -1 --format='%an <%ae>')}
    printf 'mutirao (%s) unstable; urgency=medium\n\n  * Built from commit %s.\n\n -- %s  %s\n' "$version" \
        "$(git -C "$root" rev-parse HEAD)" "$maintainer" "$(git -C "$root" log -1 --format=%cD)" >"$work/debian/changelog"
    cp "$work/debian/changelog" "$share/doc/mutirao"
    gzip -9n "$share/doc/mutirao/changelog" "$share"/man/man1/*
    chmod -R u=rwX,go=rX "$deb"
    install "$root/packaging/debian/postinst" "$root/packaging/debian/prerm" "$root/packaging/debian/postrm" "$deb/DEBIAN"
    { echo "Maintainer: $maintainer" && cat "$root/packaging/debian/control"; } >"$work/debian/control"
    (
        cd "$work"
        dpkg-shlibdeps "$deb/usr/bin/mutirao" "$deb/usr/lib/mutirao/node"
        # For Debian it is a tilde that sorts 1.0.0-rc.1 before 1.0.0.
        dpkg-gencontrol -P"$deb" -v"$(echo "$version" | tr - '~')"
        cd "$deb"
        find usr -type f -exec md5sum {} + >DEBIAN/md5sums
    )
    dpkg-deb --root-owner-group -Zxz --build "$deb" "$made" >/dev/null
}

git -C "$root" ls-files 'README*' CHANGELOG.md CONTRIBUTING.md protocol.md run_examples.txt docs examples packaging ':!packaging/debian' ':!packaging/site' ':!packaging/pack.sh' ':!packaging/portable.sh' ':!packaging/tune.sh' >"$work/files"
(cd "$root" && tar -cf - -T "$work/files") | (cd "$tree" && tar -xf -)
cp "$programs/mutirao$exe" "$programs/node$exe" "$tree"
"$root/.ci/site" "$tree/manual"
library_licences >"$tree/THIRD-PARTY.txt"
chmod -R u=rwX,go=rX "$tree"
case $target in
    *-windows-*)
        # Git for Windows has no zip.
        (cd "$work" && if command -v zip >/dev/null; then zip -qr "made/$name.zip" "$name"; else 7z a -bso0 "made/$name.zip" "$name"; fi)
        ;;
    *-linux-*)
        # A panic names its line without the symbols. A backtrace finds their file if it is beside the program.
        "${tools}objcopy" --only-keep-debug --compress-debug-sections "$tree/mutirao" "$made/$name.debug"
        chmod 644 "$made/$name.debug"
        "${tools}strip" --remove-section=.comment "$tree/mutirao" "$tree/node"
        "${tools}objcopy" --add-gnu-debuglink="$made/$name.debug" "$tree/mutirao"
        tar -czf "$made/$name.tar.gz" --owner=0 --group=0 --sort=name -C "$work" "$name"
        if [ -z "$tools" ] && command -v dpkg-shlibdeps >/dev/null; then
            debian_package
        else
            echo "No Debian package is made, because that needs dpkg-dev on a machine with the target's processor." >&2
        fi
        ;;
    *) COPYFILE_DISABLE=1 tar -czf "$made/$name.tar.gz" -C "$work" "$name" ;;
esac
(cd "$made" && if command -v sha256sum >/dev/null; then sha256sum mutirao*; else shasum -a 256 mutirao*; fi) >"$work/$name.sha256"
mv "$made"/* "$work/$name.sha256" "$output"
cat "$output/$name.sha256"
