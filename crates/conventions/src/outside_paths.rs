//! Classifies the paths outside a job's directory by their names, for deciding which of them its result depends on.
//!
//! A path that no list has is [`PathKind::Other`], and so matters.

use std::path::Path;

use crate::variables::is_listed;

/// The settings files that are not private, relative to the home directory. Each may also be a directory.
pub const SETTINGS_FILES: &[&str] = &[
    ".gitconfig",
    ".gitignore",
    ".gitignore_global",
    ".config/git/config",
    ".config/git/ignore",
    ".config/git/attributes",
    ".Rprofile",
    ".Renviron",
    ".R/Makevars",
    ".config/matplotlib/matplotlibrc",
    ".config/matplotlib/stylelib",
    ".matplotlib/matplotlibrc",
    ".matplotlib/stylelib",
    ".keras/keras.json",
    ".config/dask",
    ".astropy/config",
    ".julia/config",
    ".octaverc",
    ".gnuplot",
    ".sqliterc",
    ".duckdbrc",
    ".jq",
    ".latexmkrc",
    ".cargo/config.toml",
    ".config/ImageMagick",
    ".config/user-dirs.dirs",
];

// These lists are relative to the home directory, and each entry includes what is below it.
const CREDENTIALS: &str = ".ssh .gnupg .aws .azure .kube .docker .kaggle .pki .password-store .git-credentials \
    .config/git/credentials .config/gcloud .config/gh .config/rclone .config/pip .pip .config/uv .condarc .curlrc .wgetrc \
    .cargo/credentials* .huggingface .cache/huggingface/token .cache/huggingface/stored_tokens .local/share/keyrings \
    .local/state/mutirao .config/mutirao .Xauthority .ICEauthority";
const FONTS: &str = ".fonts* .fontconfig .config/fontconfig .cache/fontconfig .local/share/fonts Library/Fonts";
const HISTORIES: &str = ".local/state .lesshst .viminfo .wget-hsts .sudo_as_admin_successful .ipython .julia/logs \
    .conda/environments.txt .config/go/telemetry .config/procps .config/htop .java .oracle_jre_usage .dbus \
    .local/share/recently-used.xbel .local/share/jupyter/runtime .local/share/Trash";
const CACHES: &str = ".cache Library/Caches .ccache .npm .m2/repository .gradle .ivy2 .cargo/registry .cargo/git \
    .cargo/.global-cache* .cargo/.package-cache* go/pkg .conda/pkgs .keras .torch .astropy .julia/scratchspaces .texlive*";

/// What programs rebuild or do without, so that the user's copy never helps a job.
const REBUILT: &str = ".cache/matplotlib .matplotlib .cache/pip .cache/uv .cache/go-build .cache/ccache .cache/mesa* .nv \
    .triton .cupy .julia/compiled .parallel .terminfo .inputrc .config/pulse .config/dconf .cache/dconf";

/// The names of credentials, wherever they are.
const CREDENTIAL_NAMES: &str = ".env .envrc .Renviron .netrc _netrc .npmrc .pypirc .pgpass .my.cnf .s3cfg .boto \
    kaggle.json id_rsa id_dsa id_ecdsa id_ed25519";

const TEMPORARY_DIRECTORIES: [&str; 5] = ["/tmp", "/var/tmp", "/dev/shm", "/private/tmp", "/private/var/tmp"];

/// The entries of a temporary directory that programs keep from one run to the next.
const TOOL_ENTRIES: &str = "hsperfdata_* torchinductor_* ompi.* openmpi-* pmix* sem.* krb5cc_* ssh-* tmux-* \
    .X11-unix .ICE-unix .font-unix .java_pid* .dotnet node-compile-cache v8-compile-cache-* runtime-* ray";

/// How the names begin that `mktemp` and its like choose.
const RANDOM_NAMES: &str = "tmp* .tmp* Rtmp* pymp-* jl_* magick-* matplotlib-* joblib_* sh-thd* .stubs-*";

/// The names of directories in which a worker may have its own version of a program.
const PROGRAM_DIRECTORIES: &str = "bin sbin lib lib64 libexec include site-packages node_modules";

/// The system's directories in which people also keep files of their own, the innermost first.
const MIXED_SYSTEM_DIRECTORIES: [&str; 7] =
    ["/usr/local/share", "/usr/local/etc", "/usr/local", "/usr/share", "/usr/src", "/usr", "/etc"];

/// What a path is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathKind {
    /// One of the [`SETTINGS_FILES`].
    Settings,
    /// Something that a program makes for itself. See also [`temporary_entry`].
    Temporary,
    /// Something that a program fetches or builds if it can, such as a downloaded model.
    Cache,
    History,
    Font,
    Credential,
    Other,
}

/// The kind of an absolute path without `..`, for a user with this home directory.
pub fn kind_of(path: &Path, home: Option<&Path>) -> PathKind {
    let in_home = home.and_then(|home| path.strip_prefix(home).ok()).unwrap_or(Path::new(""));
    let tops = || in_home.ancestors().filter_map(Path::to_str).filter(|top| !top.is_empty());
    let is_in = |list: &str| tops().any(|top| is_listed(list, top));
    let name = name_of(path);
    let is_hidden = in_home.as_os_str().as_encoded_bytes().starts_with(b".");
    if is_in(CREDENTIALS) || is_listed(CREDENTIAL_NAMES, name) {
        PathKind::Credential
    } else if SETTINGS_FILES.iter().any(|file| in_home.starts_with(file)) {
        PathKind::Settings
    } else if is_in(FONTS) {
        PathKind::Font
    } else if is_in(HISTORIES) || name.starts_with('.') && name.ends_with("history") {
        PathKind::History
    } else if is_in(REBUILT)
        || path.iter().any(|part| part == "__pycache__")
        || temporary_entry(path).is_some_and(|entry| is_listed(TOOL_ENTRIES, name_of(entry)))
    {
        PathKind::Temporary
    } else if is_in(CACHES) || is_hidden && in_home.iter().any(|part| part.eq_ignore_ascii_case("cache")) {
        PathKind::Cache
    } else {
        PathKind::Other
    }
}

/// Whether a file that may hold credentials also holds variables of any kind, on which a result may depend.
pub fn holds_variables(path: &Path) -> bool {
    is_listed(".env .envrc .Renviron", name_of(path))
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The entry of the system's temporary directories that is this path, or contains it.
///
/// People keep projects and data there too. What a job has written is temporary only if the user does not have that entry
/// as a directory.
pub fn temporary_entry(path: &Path) -> Option<&Path> {
    path.ancestors().find(|entry| entry.parent().is_some_and(is_temporary_directory))
}

/// The entry of `/etc`, `/usr/local/share` and the like that is this path, or contains it.
pub fn system_entry(path: &Path) -> Option<&Path> {
    let is_mixed = |dir: &Path| MIXED_SYSTEM_DIRECTORIES.iter().any(|known| dir == Path::new(known));
    path.ancestors().find(|entry| entry.parent().is_some_and(is_mixed))
}

/// Whether a path leads through a directory of programs or libraries.
pub fn is_among_programs(path: &Path) -> bool {
    path.iter().any(|part| is_listed(PROGRAM_DIRECTORIES, &part.to_string_lossy()))
}

pub fn is_temporary_directory(dir: &Path) -> bool {
    TEMPORARY_DIRECTORIES.iter().any(|known| dir == Path::new(known))
}

/// Whether a name looks like one that a program has chosen for a temporary file.
pub fn is_random_name(name: &str) -> bool {
    name.len() >= 9 && is_listed(RANDOM_NAMES, name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_paths_have_a_kind_and_the_most_specific_list_wins() {
        let home = Path::new("/tmp/a/ana");
        for (kind, paths) in [
            (PathKind::Settings, ".gitconfig .keras/keras.json .config/matplotlib/stylelib/a.mplstyle"),
            (PathKind::Credential, ".ssh/config .cache/huggingface/token /data/.netrc"),
            (PathKind::Font, ".fonts.conf .cache/fontconfig/a"),
            (PathKind::History, ".bash_history /data/.Rhistory .local/state/a"),
            (PathKind::Temporary, "/tmp/hsperfdata_ana/7 .cache/matplotlib/a.json lib/__pycache__/a.pyc"),
            (PathKind::Cache, ".cache/huggingface/hub .keras/models/a .fit/cache/a"),
            (PathKind::Other, ".config/fit/rc R/lib bin/tool cache/a history /tmp/a/raw /tmp/data.csv /data/.cache"),
        ] {
            for path in paths.split(' ') {
                assert_eq!(kind_of(&home.join(path), Some(home)), kind, "{path}");
            }
        }
    }
}
