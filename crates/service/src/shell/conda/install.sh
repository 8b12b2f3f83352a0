# Installs the bundle in this directory into ./env, and writes ./activation: the bundle's variables as JSON, and then
# NAME=VALUE for each variable that the activation sets. A null byte ends each of them.
# A worker runs the steps at the end one by one, and names each in STEP. Without that variable, all of them run.
# The variables link_wheels and compile_ahead have the texts of the Python scripts with these names.
#
# If ./stored has a link with the name of an archive, it leads to that package's place in the worker's store. The package
# is unpacked there unless that has been done, and the environment gets hard links to its files.
set -e
# The worker watches the time from the first output on.
echo "installing the environment"
shopt -s nullglob
top=$PWD
bundle=$top/.mutirao-conda
micromamba=$bundle/micromamba
prefix=$top/env
system_path=/usr/bin:/bin:$PATH
# Each further thread needs memory, of which a guest has little.
export PATH=$system_path HOME=$top/home MAMBA_ROOT_PREFIX=$top/home/mamba MAMBA_EXTRACT_THREADS=2 MAMBA_NO_RC=true
USER=${USER:-$(id -un 2>/dev/null || id -u)}
export USER LOGNAME=$USER TMPDIR=/tmp
# In the recorded variables, a worker replaces both directories by those of each job.
[ -z "$STEP" ] || TMPDIR=$HOME/.tmpdir
[ "$STEP" = compile ] || mkdir -p "$HOME/unpacked" "$TMPDIR" stored

fail() {
    echo "$1" >&2
    exit 1
}

# unpack NAME COMMAND... sets `files` to the directory with the files of an archive. If that is missing, the command gets a
# path at which to create it.
unpack() {
    local place=$HOME/unpacked/$1 work
    files=$top/stored/$1/files
    [ ! -e "$files" ] || return 0
    if [ -L "stored/$1" ]; then place=$(readlink "stored/$1"); else files=$place/files; fi
    [ ! -e "$files" ] || return 0
    work=$(mktemp -d "$place.XXXXXX")
    "${@:2}" "$work/files"
    # If another installation has been quicker, this moves the copy into that package.
    mv "$work" "$place"
    rm -rf "${place:?}/${work##*/}"
}

extract_python() {
    mkdir "$1"
    tar -xof "$bundle/python.tar" -C "$1"
}

# Creates an empty venv, on the bundle's own Python or else on the one that the worker names in BASE_PYTHON.
create_venv() {
    if [ -e "$bundle/python.tar" ]; then
        unpack python.tar extract_python
        cp -RPl "$files" python 2>/dev/null || { rm -rf python && cp -RPp "$files" python; }
        BASE_PYTHON=$top/python/bin/python3
    fi
    "${BASE_PYTHON:-python$(<"$bundle/python-version")}" -I -m venv --without-pip "$prefix"
    printf 'export VIRTUAL_ENV=%q PATH=%q\n' "$prefix" "$prefix/bin:$system_path" >"$HOME/activate.sh"
}

# Creates the environment, and lists the conda archives with a post-link script in ./post-link.
step_link() {
    if [ -e "$bundle/explicit.txt" ]; then link_archives; else create_venv >post-link; fi
}

# micromamba uses an unpacked package only if that has the URL for which it is asked, so all of them claim this channel.
channel=file:///packages

extract_archive() {
    "$micromamba" package extract --no-rc "$bundle/pkgs/$1" "$2" >/dev/null
    {
        printf '{"url": "%s", "fn": "%s", "channel": "%s", "md5": "", "sha256": "", "size": 0,' "$channel/noarch/$1" "$1" $channel
        sed '1s/^[^{]*{//' "$2/info/index.json"
    } >"$2/info/repodata_record.json"
}

# Puts every second archive into micromamba's cache, beginning with this index.
cache_archives() {
    for ((at = $1; at < ${#archives[@]}; at += 2)); do
        archive=${archives[at]}
        unpack "$archive" extract_archive "$archive"
        stem=${archive%.conda}
        cached=$MAMBA_ROOT_PREFIX/pkgs/${stem%.tar.bz2}
        # A post-link script often edits the files of its package.
        if [ -e "$files/bin/.${archive%-*-*}-post-link.sh" ]; then cp -RPp "$files" "$cached"; else ln -s "$files" "$cached"; fi
    done
}

# Links the archives, which it looks for at this URL or path.
create_from() {
    printf '%s\n' @EXPLICIT "${archives[@]/#/$1/}" >"$HOME/list.txt"
    # micromamba ignores a post-link script that fails, so they run later. An older one cannot leave them out, but starts
    # each with a bash that reads BASH_ENV first.
    echo '[ -z "$PKG_NAME" ] || exit 0' >"$HOME/skip.sh"
    skip_scripts=$("$micromamba" create --help | grep -o -m 1 -e --skip-run-link-scripts || true)
    # The worker has checked the packages, whose bytecode may be newer than what they record.
    MAMBA_SAFETY_CHECKS=disabled BASH_ENV='$HOME/skip.sh' "$micromamba" create --yes --log-level error --no-rc --offline \
        --no-pyc $skip_scripts --prefix "$prefix" --file "$HOME/list.txt" >/dev/null
}

link_archives() {
    archives=()
    while read -r archive || [ -n "$archive" ]; do archives+=("$archive"); done <"$bundle/explicit.txt"
    mkdir -p "$MAMBA_ROOT_PREFIX/pkgs"
    cache_archives 0 &
    even=$!
    cache_archives 1 &
    odd=$!
    is_cached=true
    for part in $even $odd; do wait "$part" || is_cached=false; done
    # The user's micromamba may be one that cannot fill or use such a cache. It then unpacks the archives itself.
    if ! $is_cached || ! create_from $channel/noarch; then
        rm -rf "$prefix" "$MAMBA_ROOT_PREFIX/pkgs"
        create_from ./.mutirao-conda/pkgs
    fi
    # It would reorder a real PATH, which then could not be told from what the activation adds.
    activation=$(PATH=/system-path "$micromamba" shell activate --shell bash --prefix "$prefix")
    # In bash 3.2, the quotes of a replacement would become part of the result.
    placeholder=:/system-path
    printf '%s\n' "${activation%%"$placeholder"*}:$system_path${activation#*"$placeholder"}" >"$HOME/activate.sh"

    for record in "$prefix"/conda-meta/*.json; do
        # Names with JSON escapes are not checked.
        sed -n '/^    "files": \[$/,/^    \]/s/^ *"\([^\\]*\)",\{0,1\}$/\1/p' "$record" >"$HOME/files"
        while IFS= read -r file; do
            path=$prefix/$file
            [[ -e $path || -L $path || $file == *.pyc ]] || fail "$(basename "$record" .json) is missing its file $file"
            if [[ $OSTYPE == linux* && -x $path && -f $path && ! -L $path ]]; then repair_shebang "$path"; fi
        done <"$HOME/files"
    done
    for archive in "${archives[@]}"; do
        [ ! -e "$prefix/bin/.${archive%-*-*}-post-link.sh" ] || echo "$archive"
    done >post-link
}

# Above 127 bytes, micromamba turns `#!PREFIX/bin/perl -w` into `#!/usr/bin/env perl -w`, and Linux looks for `perl -w`.
repair_shebang() {
    LC_ALL=C read -r -n 255 start program options <"$1" || true
    if [[ $start == '#!/usr/bin/env' && $program != -* && -n $options ]] && /usr/bin/env -S true 2>/dev/null; then
        sed -i '1s|env|env -S|' "$1"
    fi
}

# Call it in a subshell. The scripts of packages are written for the default options.
activate() {
    set +e
    shopt -u nullglob
    . "$HOME/activate.sh"
}

# Runs the script of ARCHIVE. It may hide a failed download, or try another mirror, so its last download counts.
step_post_link() (
    release=${ARCHIVE%-*}
    number=$(sed -n 's/.*"build_number": *\([0-9]*\).*/\1/p' "$prefix/conda-meta/$release"-*.json)
    export PREFIX=$prefix PKG_NAME=${release%-*} PKG_VERSION=${release##*-} PKG_BUILDNUM=$number
    export MUTIRAO_FAILED=$HOME/failed-download
    activate
    mkdir -p "$HOME/.wrappers"
    for tool in curl wget; do
        real=$(type -P $tool) || continue
        printf '#!%s\n: >%q\n%q "$@" && rm -f %q\n' "$BASH" "$MUTIRAO_FAILED" "$real" "$MUTIRAO_FAILED" >"$HOME/.wrappers/$tool"
        chmod +x "$HOME/.wrappers/$tool"
    done
    # shellcheck disable=SC2317,SC2329
    command_not_found_handle() {
        case $1 in curl | wget) : >"$MUTIRAO_FAILED" ;; esac
        echo "$1: command not found" >&2
        return 127
    }
    export -f command_not_found_handle
    PATH=$HOME/.wrappers:$PATH bash "$PREFIX/bin/.$PKG_NAME-post-link.sh" </dev/null
    status=$?
    [ ! -e "$MUTIRAO_FAILED" ] || fail "$PKG_NAME needs the network to install, and its download failed"
    [ $status = 0 ] || fail "the post-link script of $PKG_NAME exited with status $status"
)

# Compiles the modules below these directories, after any options. Some packages have invalid files.
compile() {
    [ ! -e "$prefix/bin/python" ] || "$prefix/bin/python" -W ignore -m compileall -qq \
        -x '/(env|python)/lib/(.*/)?(tests?|idlelib|turtledemo)/' "$@" || true
}

# conda adds the link python3.1 beside python3.14.
compile_libraries() {
    for library in "$top"/python/lib/python[0-9]* "$prefix"/lib/python[0-9]*; do [ -L "$library" ] || compile "$library"; done
}

# Makes bytecode in the store while the first jobs run: all of it if they cannot, and otherwise some before they do.
step_compile() {
    renice -n 19 -p $$ >/dev/null 2>&1 || true
    if [ -n "$COMPILE" ]; then
        compile_libraries
    elif [ -e "$prefix/bin/python" ]; then
        # shellcheck disable=SC2154
        "$prefix/bin/python" -I -W ignore -c "$compile_ahead"
    fi
}

install_with_pip() {
    # Without UNIXCONFDIR, pip lists /etc to name the distribution, which a sandbox denies.
    UNIXCONFDIR=$HOME PIP_CONFIG_FILE=/dev/null PIP_ROOT_USER_ACTION=ignore "$prefix/bin/python" -m pip install \
        --quiet --no-index --no-deps --force-reinstall --no-compile --no-warn-script-location "$@"
}

# A worker sets COMPILE if jobs cannot save the modules that they compile, as in a sandbox. It is `unshared` if
# step_compile follows, and otherwise `all`.
install_wheels() {
    # shellcheck disable=SC2154
    if [ -e "$prefix/bin/python" ] && "$prefix/bin/python" -c 'import sys; sys.exit(sys.version_info < (3, 9))'; then
        "$prefix/bin/python" -I -c "$link_wheels" "$@"
    else
        [ $# = 0 ] || install_with_pip "$@"
        COMPILE=${COMPILE:+all}
    fi
    case $COMPILE in
    all) compile_libraries ;;
    unshared) for site in "$prefix"/lib/python[0-9]*/site-packages; do compile -l "$site"; done ;;
    esac
}

# The wheels of editable packages point to these copies of their sources.
install_projects() {
    rm -rf "$prefix/projects"
    [ -e "$bundle/projects" ] || return 0
    cp -R "$bundle/projects" "$prefix/projects"
    chmod -R u+w "$prefix/projects"
    [ -z "$COMPILE" ] || compile "$prefix/projects"
}

# These stand in for uv, pixi and the like.
install_launchers() {
    rm -rf launchers
    [ -e "$bundle/launchers" ] || return 0
    cp -R "$bundle/launchers" launchers
    chmod -R u+w,a+x launchers
}

# Brings an installed environment up to date with a bundle that differs only in its editable packages and launchers.
step_update() {
    editables=("$bundle"/wheels/*-0.editable-*.whl)
    [ ${#editables[@]} = 0 ] || install_wheels "${editables[@]}"
    install_projects
    install_launchers
    rm -rf "$HOME" stored
}

step_finish() {
    install_wheels "$bundle"/wheels/*.whl
    # This wheel only carries files that belong to no package, so it must not appear among the installed ones.
    rm -rf "$prefix"/lib*/python*/site-packages/mutirao_loose_files-0.dist-info
    install_projects
    install_launchers
    mkdir -p "$prefix/var/cache/fontconfig"

    {
        if [ -e "$bundle/variables.json" ]; then cat "$bundle/variables.json"; else echo '{}'; fi
        printf '\0'
        (
            names_before=" $(compgen -e | grep -vx -e PATH -e TMPDIR | tr '\n' ' ') OLDPWD "
            temporary=$TMPDIR
            activate >&2
            [ "$TMPDIR" != "$temporary" ] || unset TMPDIR
            # bash 3.2 ends the pattern at a slash, even a quoted one, unless it comes from a variable.
            for suffix in ":$MAMBA_ROOT_PREFIX/condabin" ":$system_path"; do PATH=${PATH/"$suffix"/}; done
            [ ! -e "$top/launchers" ] || PATH=$top/launchers:$PATH
            unset IFS
            for name in $(compgen -e); do
                [[ $names_before == *" $name "* ]] || printf '%s=%s\0' "$name" "${!name}"
            done
        )
    } >activation
    rm -rf "$HOME" stored
}

export -n STEP ARCHIVE COMPILE
if [ -n "$STEP" ]; then
    "step_$STEP"
else
    step_link
    while read -r ARCHIVE; do step_post_link; done <post-link
    step_finish
fi
