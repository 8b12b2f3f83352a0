# Installs the bundle in this directory into ./env, and writes ./activation: the bundle's variables as JSON, and then
# NAME=VALUE for each variable that the activation sets. A null byte ends each of them.
set -e
# The worker watches the time from the first output on.
echo "installing with micromamba"
shopt -s nullglob
top=$PWD
bundle=$top/.mutirao-conda
micromamba=$bundle/micromamba
prefix=$top/env
system_path=/usr/bin:/bin:$PATH
# Each further thread needs memory, of which a guest has little.
export PATH=$system_path HOME=$top/home MAMBA_ROOT_PREFIX=$top/home/mamba MAMBA_EXTRACT_THREADS=2 MAMBA_NO_RC=true
mkdir "$HOME"

archives=()
while read -r archive || [ -n "$archive" ]; do archives+=("$archive"); done <"$bundle/explicit.txt"
place=./.mutirao-conda/pkgs
if [[ $("$micromamba" --version) == 1.* ]]; then
    # It needs a URL that ends with a platform, and takes whatever follows /t/ for a token.
    ln -s "$bundle/pkgs" "$HOME/noarch"
    place=file://$(sed 's|%|%25|g; s| |%20|g; s|#|%23|g; s|?|%3F|g; s|@|%40|g; s|&|%26|g; s|/t/|/%74/|g' <<<"$HOME")/noarch
fi
printf '%s\n' @EXPLICIT "${archives[@]/#/$place/}" >"$HOME/list.txt"

# micromamba ignores a post-link script that fails, so they run below. An older one cannot leave them out, but starts
# each with a bash that reads BASH_ENV first.
echo '[ -z "$PKG_NAME" ] || exit 0' >"$HOME/skip.sh"
skip_scripts=$("$micromamba" create --help | grep -o -m 1 -e --skip-run-link-scripts || true)
BASH_ENV='$HOME/skip.sh' "$micromamba" create --yes --quiet --log-level error --no-rc --offline --no-pyc $skip_scripts \
    --prefix "$prefix" --file "$HOME/list.txt"
# It would reorder a real PATH, which then could not be told from what the activation adds.
activation=$(PATH=/system-path "$micromamba" shell activate --shell bash --prefix "$prefix")
activation=${activation/":/system-path"/":$system_path"}

# Call it in a subshell. The scripts of packages are written for the default options.
activate() {
    set +e
    shopt -u nullglob
    eval "$activation"
}

for archive in "${archives[@]}"; do
    name_and_version=${archive%-*}
    name=${name_and_version%-*}
    script=$prefix/bin/.$name-post-link.sh
    [ -e "$script" ] || continue
    number=$(sed -n 's/.*"build_number": *\([0-9]*\).*/\1/p' "$prefix/conda-meta/$name_and_version"-*.json)
    (
        export PREFIX=$prefix PKG_NAME=$name PKG_VERSION=${name_and_version##*-} PKG_BUILDNUM=$number
        activate
        bash "$PREFIX/bin/.$PKG_NAME-post-link.sh"
    ) || {
        echo "the post-link script of $name has failed" >&2
        exit 1
    }
done

wheels=("$bundle"/wheels/*.whl)
if [ ${#wheels[@]} -gt 0 ]; then
    PIP_CONFIG_FILE=/dev/null PIP_ROOT_USER_ACTION=ignore "$prefix/bin/python" -m pip install --quiet --no-index \
        --no-deps --force-reinstall --no-compile --no-warn-script-location "${wheels[@]}"
fi

# A confined job cannot save compiled modules, and would compile them at each start. Some packages have invalid files.
for library in "$prefix"/lib/python[0-9]*; do
    [ -L "$library" ] || "$prefix/bin/python" -W ignore -m compileall -qq \
        -x '/env/lib/(.*/)?(tests?|idlelib|turtledemo)/' "$library" || true
done
mkdir -p "$prefix/var/cache/fontconfig"

{
    if [ -e "$bundle/variables.json" ]; then cat "$bundle/variables.json"; else echo '{}'; fi
    printf '\0'
    (
        names_before=" $(compgen -e | grep -vx PATH | tr '\n' ' ') OLDPWD "
        activate >&2
        PATH=${PATH/":$MAMBA_ROOT_PREFIX/condabin"/}
        PATH=${PATH/":$system_path"/}
        unset IFS
        for name in $(compgen -e); do
            [[ $names_before == *" $name "* ]] || printf '%s=%s\0' "$name" "${!name}"
        done
    )
} >activation
rm -rf "$HOME"
