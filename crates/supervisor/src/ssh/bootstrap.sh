# The first thing that `mutirao invite --ssh` runs on a host. It receives the executable into a temporary directory, and
# runs it. `mod.rs` sets $mark, $system, $version, $size and $digest, and describes the replies.
#
# The script arrives on standard input. The braces make the shell read all of it before anything else is sent there.
# shellcheck shell=sh disable=SC2154
{
    exec 2>&1
    # A startup file may have printed half a line.
    reply() { printf '\n%s"%s"\n' "$mark" "$1"; }
    fail() { echo "$1" && exit 1; }

    reply Connected
    found=$(uname -sm)
    case $found in
        "Linux x86_64" | "Linux aarch64") build=mutirao-$version-${found#* }-unknown-linux-gnu.tar.gz ;;
        "Darwin arm64") build=mutirao-$version-aarch64-apple-darwin.tar.gz ;;
        *) build="mutirao $version from source" ;;
    esac
    [ "$found" = "$system" ] || fail "this executable is for $system, but the host is $found. Install $build there, \
and run \`mutirao join\` with an invitation, or \`mutirao up\` if it is a member"

    stage=
    trap 'rm -rf "$stage"' EXIT
    trap 'exit 1' HUP INT PIPE TERM
    program=$HOME/.local/bin/mutirao
    case $( (sha256sum <"$program") 2>/dev/null) in
        "$digest"*) [ -x "$program" ] || program= ;;
        *) program= ;;
    esac
    for parent in "${TMPDIR:-/tmp}" /var/tmp "$HOME"; do
        [ -z "$program" ] || break
        rm -rf "$stage"
        stage=$(mktemp -d "$parent/mutirao-ssh.XXXXXX") || continue
        # Running the empty file shows whether the file system is mounted noexec.
        { touch "$stage/mutirao" && chmod 700 "$stage/mutirao" && "$stage/mutirao"; } || continue
        reply NeedsExecutable
        # If the disk is full, the rest must still be read before the next attempt.
        head -c "$size" | { cat >"$stage/mutirao" || cat >/dev/null; }
        [ "$(($(wc -c <"$stage/mutirao")))" != "$size" ] || program=$stage/mutirao
    done
    [ -n "$program" ] || fail "no temporary directory can hold and run the executable"

    error=$("$program" --version 2>&1) || fail "this executable does not run on the host: $error"
    "$program" invite --receive
    exit
}
