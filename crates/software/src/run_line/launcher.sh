# Stands in for uv, pixi, Poetry or conda in a job. The job's environment is already active, so `run` only has to check
# that the call asks for the packages that were sent, and to start its command. Other subcommands go to the worker's tool.
#
# The lines before this text set:
#
#   sent_tool       the tool whose environment was sent; `describe` prints the parts of the call instead of running it
#   sent_project    its project: absolute, or the path below the job's root
#   sent_selection  the options that have chosen its packages, each as NAME=VALUE
#   sent_metadata   the inline metadata of its script
#
# For pixi, they also define the functions of `pixi_tasks.rs`. All names have a prefix, because the command would inherit
# any that the job has exported. This must run in the bash 3.2 of macOS.
# shellcheck shell=bash disable=SC2154
shopt -s extglob
shopt -u patsub_replacement 2>/dev/null
call_tool=${0##*/}
call_family=${call_tool/*mamba/conda}
call_line="$call_tool $*"
call_action='' call_project='' call_mode='' call_metadata='' call_obstacle=''
call_selection=() call_options=() call_env_files=()
call_root=${JOB_PROJECT:-$MUTIRAO_FILES}

fail() {
    printf 'error: `%.200s` %s\n' "$call_line" "$1" >&2
    exit 2
}

lacks() {
    fail "needs other packages than were sent ($1). A job has one environment: that of the first run line in its command, or of --software"
}

# Sets call_name to the long name of an option, and call_has_value.
look_up() {
    case "$call_family $1" in
    'uv -w') call_name=--with ;;
    'uv -p') call_name=--python ;;
    'uv -m') call_name=--module ;;
    'uv -s' | 'uv --gui-script') call_name=--script ;;
    'pixi -e') call_name=--environment ;;
    'pixi -m') call_name=--manifest-path ;;
    'pixi -x') call_name=--executable ;;
    'poetry -C' | 'conda --cwd') call_name=--directory ;;
    'poetry -P') call_name=--project ;;
    'conda -n') call_name=--name ;;
    'conda -p') call_name=--prefix ;;
    *) call_name=$1 ;;
    esac
    case "$call_family $call_name" in
    *' '--@(directory|project|color) | \
        'uv '-@([fiCP]|-@(with?(-*)|?(no-)extra|?(no-|only-|upgrade-)group|?(*-)package|python?(-platform)|env-file)) | \
        'uv '--@(?(default-)index|?(extra-)index-url|find-links|*-strategy|keyring-provider|resolution|prerelease) | \
        'uv '--@(exclude-newer|link-mode|config-@(setting|file)|cache-dir|allow-insecure-host) | \
        'pixi '-@(w|-@(environment|manifest-path|workspace|auth-file|concurrent-*|*-strategy|*-provider|tls-root-certs)) | \
        'poetry '-@(E|-@(with|without|only|extras)) | 'conda '-@([are]|-@(name|prefix|root-prefix|attach|env|label)))
        call_has_value=1
        ;;
    *) call_has_value='' ;;
    esac
}

# Sorts an option by what it does. One that is unknown may change the packages.
take() {
    case "$call_family $1" in
    *' --directory') cd -- "$2" || exit 2 ;;
    *' --project' | 'pixi --manifest-path') call_project=$2 ;;
    'uv --module' | 'uv --script' | 'pixi --executable' | 'pixi --skip-deps') call_mode=$1 ;;
    'uv --env-file') call_env_files+=("$2") ;;
    'uv --no-env-file') call_env_files=() UV_ENV_FILE='' ;;
    *' '-@(h|-@(help|clean-env|templated|dry-run|detach)) | 'pixi -n' | 'conda '-@([de]|-env)) call_obstacle=$1 ;;
    *' '-@([nqv]|-@(quiet|verbose|color|no-progress|offline|frozen|locked|as-is|no-sync|no-install|no-cache|cache-dir)) | \
        *' '-@(s|-@(system-certs|native-tls|link-mode|compile-bytecode|inexact|?(no-)ansi|no-interaction|no-root)) | \
        'conda '--@(no-capture-output|live-stream))
        call_options+=("$@")
        ;;
    *)
        call_options+=("$@")
        call_selection+=("$1=$2")
        ;;
    esac
}

# Sets call_action and call_command. Fails for a subcommand that has nothing to do with the environment.
parse() {
    while [ $# -gt 0 ]; do
        case $1 in
        --)
            shift
            break
            ;;
        --*=*)
            look_up "${1%%=*}"
            take "$call_name" "${1#*=}"
            ;;
        -[!-]?*)
            look_up "${1:0:2}"
            if [ -n "$call_has_value" ]; then set -- "${1:0:2}" "${1:2}" "${@:2}"; else set -- "${1:0:2}" "-${1:2}" "${@:2}"; fi
            continue
            ;;
        -?*)
            look_up "$1"
            if [ -n "$call_has_value" ]; then shift && take "$call_name" "$1"; else take "$call_name"; fi
            ;;
        *)
            [ -z "$call_action" ] || break
            call_action=$1
            [[ "$call_family $1" == @(*' run'|'uv sync'|'pixi install'|'poetry install'|'poetry sync') ]] || return 1
            ;;
        esac
        shift
    done
    call_command=("$@")
    [ -n "$call_action" ]
}

# Makes call_project the directory of the manifest that the tool would find, or empty.
find_project() {
    [ ! -f "$call_project" ] || call_project=$(dirname -- "$call_project")
    call_project=$(CDPATH='' cd -P -- "${call_project:-.}" && pwd) || exit 2
    while [ -n "$call_project" ]; do
        case $call_family in
        pixi) [ -e "$call_project/pixi.toml" ] || grep -qs '^\[tool\.pixi' "$call_project/pyproject.toml" ;;
        *) [ -e "$call_project/pyproject.toml" ] ;;
        esac && return
        if [ "$call_project" -ef "$call_root" ]; then call_project=''; else call_project=${call_project%/*}; fi
    done
}

is_among() {
    local call_word
    for call_word in "${@:2}"; do [ "$call_word" != "$1" ] || return 0; done
    return 1
}

# Whether the packages that were sent satisfy an option of the call. `uv run` removes no package that is installed.
is_satisfied() {
    is_among "$1" "${sent_selection[@]}" || case "$call_family $1" in
    'uv '--no-@(dev|default-groups|group|extra)=*) true ;;
    'uv --dev=') ! is_among --no-dev= "${sent_selection[@]}" ;;
    'uv --extra='*) is_among --all-extras= "${sent_selection[@]}" ;;
    'uv --group='*) is_among --all-groups= "${sent_selection[@]}" ;;
    'uv --python='*) [[ $(python -V). == "Python ${1#*=?(python)}".* ]] ;;
    'conda --prefix='*) [ "${1#*=}" -ef "$CONDA_PREFIX" ] ;;
    *) false ;;
    esac
}

check_packages() {
    local call_word
    [ "$call_family" = "$sent_tool" ] || lacks "they are not from $call_tool"
    [ "$call_metadata" = "$sent_metadata" ] || lacks "a script with inline metadata has an environment of its own"
    [[ $sent_project == /* ]] || sent_project=$call_root/$sent_project
    [ -z "$call_project" ] || [ "$call_project" -ef "$sent_project" ] || lacks "its project is $call_project"
    for call_word in "${call_selection[@]}"; do is_satisfied "$call_word" || lacks "${call_word%=}"; done
    [ "$call_family" = uv ] || return 0
    for call_word in "${sent_selection[@]}"; do
        [[ $call_word == --?(all-)@(extra|group)?(s)=* ]] || is_among "$call_word" "${call_selection[@]}" ||
            lacks "they were chosen with ${call_word%=}"
    done
}

# Exports the variables of a file, except for those that the job has.
read_env_file() {
    local call_text call_value call_pattern='^[[:space:]]*(export +)?([A-Za-z_][A-Za-z0-9_]*) *= *(.*)$'
    [ -r "$1" ] || fail "cannot read $1"
    while IFS= read -r call_text || [ -n "$call_text" ]; do
        call_text=${call_text%%+([[:space:]])}
        [[ $call_text != *([[:space:]])?(#*) ]] || continue
        [[ $call_text =~ $call_pattern ]] || fail "cannot be run in a job, because a line of $1 is not NAME=VALUE"
        call_name=${BASH_REMATCH[2]} call_value=${BASH_REMATCH[3]}
        case $call_value in
        \'*([!\'])\'?(+( )#*)) call_value=${call_value:1} && call_value=${call_value%%\'*} ;;
        \"*([!\"\\$])\"?(+( )#*)) call_value=${call_value:1} && call_value=${call_value%%\"*} ;;
        *([!\'\"\\$ ])?(+( )#*)) call_value=${call_value%% *} ;;
        *) fail "cannot be run in a job, because $call_name in $1 has variables or escapes; pass it with --env" ;;
        esac
        [ -n "${!call_name+set}" ] || export "$call_name=$call_value"
    done <"$1"
}

run_uv() {
    local call_index call_programs
    # shellcheck disable=SC2206 # The variable has several names.
    [ ${#call_env_files[@]} -gt 0 ] || call_env_files=($UV_ENV_FILE)
    for ((call_index = ${#call_env_files[@]} - 1; call_index >= 0; call_index--)); do
        read_env_file "${call_env_files[call_index]}"
    done
    [ "$call_mode" != --module ] || exec python -m "$@"
    [[ $1 != http?(s)://* ]] || fail "cannot be run in a job; download the script into the project"
    if [[ $call_mode == --script || $1 == - || $1 == *.@(py?([cwz])|zip) && -f $1 ]]; then exec python "$@"; fi
    if [ -f "$1/__main__.py" ]; then
        # A package often has the name of the program that it installs.
        call_programs=$(dirname -- "$(type -P python)")
        [[ $1 == /* || ! -f $call_programs/${1%/} ]] || exec "$call_programs/${1%/}" "${@:2}"
        exec python "$@"
    fi
    exec -- "$@"
}

# Replaces the parameters of the current task in call_text.
fill_in() {
    local call_index
    call_text=$1
    for call_index in "${!task_parameters[@]}"; do
        call_text=${call_text//"{{ ${task_parameters[call_index]%%=*} }}"/${task_values[call_index]}}
    done
}

# pixi has a shell of its own, whose language is a small part of bash's.
run_text() {
    "$BASH" -c "shopt -s globstar 2>/dev/null; $1"
}

# Runs a task after its dependencies, unless it has run with these arguments.
run_task() {
    local task_name=$1 task_parameters=() task_values=() task_dependencies=() task_dir='' task_text='' task_obstacle=''
    local call_word task_words
    describe_task "$task_name" || lacks "the environment has no task $task_name"
    [ -z "$task_obstacle" ] || fail "cannot be run in a job, because the task $task_name $task_obstacle"
    ! is_among "$*" "${call_finished[@]}" || return 0
    call_finished+=("$*")
    shift
    for call_word in "${task_parameters[@]}"; do
        if [[ $# -gt 0 && $1 != -- ]]; then
            task_values+=("$1")
            shift
        else
            [[ $call_word == *=* ]] || fail "lacks the argument $call_word of the task $task_name"
            task_values+=("${call_word#*=}")
        fi
    done
    if [ ${#task_parameters[@]} -gt 0 ] && [ $# -gt 0 ]; then
        [ "$1" = -- ] || fail "has too many arguments for the task $task_name"
        shift
    fi
    [ "$call_mode" != --skip-deps ] || task_dependencies=()
    for call_word in "${task_dependencies[@]}"; do
        eval "task_words=($call_word)"
        for call_word in "${!task_words[@]}"; do fill_in "${task_words[call_word]}" && task_words[call_word]=$call_text; done
        run_task "${task_words[@]}"
    done
    [ -n "$task_text" ] || return 0
    fill_in "$task_text"
    [ $# = 0 ] || call_text+=$(printf ' %q' "$@")
    (cd -- "$PIXI_PROJECT_ROOT" && cd -- "${task_dir:-.}" && run_text "$call_text") || exit
}

run_pixi() {
    export PIXI_PROJECT_ROOT=${call_project:-$PWD} INIT_CWD=$PWD
    [ -n "$MUTIRAO_PIXI_ENVIRONMENT" ] || activate_project
    export MUTIRAO_PIXI_ENVIRONMENT=${sent_selection[0]#*=}
    call_finished=()
    if [ "$call_mode" != --executable ] && (describe_task "${1%% *}"); then
        [ $# != 1 ] || eval "set -- $1"
        run_task "$@"
    elif [ $# = 1 ]; then
        run_text "$1"
    else
        exec -- "$@"
    fi
}

# Starts the worker's own tool.
pass_on() {
    local call_word
    while IFS= read -r -u 3 call_word; do
        [ "$call_word" -ef "$0" ] || exec "$call_word" "$@" 3<&-
    done 3< <(type -ap "$call_tool")
    printf 'error: `%.200s` needs %s, which the worker lacks; a job has only `%s run`\n' "$call_line" "$call_tool" "$call_tool" >&2
    exit 127
}

call_start=$PWD
if ! parse "$@"; then
    [ "$sent_tool" != describe ] || exit 0
    cd -- "$call_start" && pass_on "$@"
fi
set -- "${call_command[@]}"
if [[ $call_family == uv && $call_mode != --module && -f $1 ]] && [[ $call_mode == --script || $1 == *.py?(w) ]]; then
    call_metadata=$(LC_ALL=C tr -d '\r' <"$1" | LC_ALL=C sed -n '/^# \/\/\/ script$/,/^# \/\/\/$/p')
fi
if [[ $call_family == conda || -n $call_metadata ]] || is_among --no-project= "${call_selection[@]}"; then
    call_project=''
else
    find_project
fi
if [ "$sent_tool" = describe ]; then
    [ "$call_action" != run ] || printf '%s\0' "$PWD" "$call_project" "$call_metadata" "$1" "${#call_selection[@]}" \
        "${call_selection[@]}" "${call_options[@]}"
    exit 0
fi
[ -z "$call_obstacle" ] || fail "cannot be run in a job with $call_obstacle"
if [[ $call_family$sent_tool == pixipixi && "${call_selection[*]}" != *--environment=* ]]; then
    call_selection+=("--environment=$(environment_of "${1%% *}" "$MUTIRAO_PIXI_ENVIRONMENT")")
fi
check_packages
[ "$call_action" = run ] || exit 0
[ $# -gt 0 ] || fail "has no command"
case $call_family in
uv) run_uv "$@" ;;
pixi) run_pixi "$@" ;;
*) exec -- "$@" ;;
esac
