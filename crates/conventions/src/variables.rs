//! Decides which environment variables a job inherits, and how a client and a worker compare their settings.

use std::ffi::OsString;

use mutirao_wire::terminal::{MODULES, checksum};

/// Variables that `--inherit-env` skips: those that describe the machine, the login session or allocated resources, and
/// this program's own.
const NOT_INHERITED: &str = "_ PWD OLDPWD SHLVL HOME USER USERNAME LOGNAME MAIL HOST HOSTNAME HOSTTYPE MACHTYPE OSTYPE \
    TMPDIR TMP TEMP TERM TERM_PROGRAM* TERM_SESSION_ID TERM_FEATURES TERMINFO* TERMCAP COLORTERM COLORFGBG COLUMNS LINES \
    PS1 PS2 PROMPT_COMMAND DISPLAY WAYLAND_DISPLAY XAUTHORITY WINDOWID WINDOWPATH XDG_RUNTIME_DIR XDG_SESSION_* XDG_SEAT* \
    XDG_VTNR XDG_CURRENT_DESKTOP XDG_MENU_PREFIX XDG_ACTIVATION_TOKEN DBUS_* DESKTOP_* SESSION_MANAGER SSH_AUTH_SOCK \
    SSH_AGENT_* SSH_CLIENT SSH_CONNECTION SSH_TTY SSH_USER_AUTH GPG_TTY GPG_AGENT_INFO KRB5CCNAME SUDO_* MOTD_SHOWN \
    INVOCATION_ID JOURNAL_STREAM MANAGERPID* SYSTEMD_EXEC_PID MEMORY_PRESSURE_* GIO_LAUNCHED_* GNOME_* KDE_* KONSOLE_* \
    SHELL_SESSION_ID VTE_VERSION TMUX TMUX_* STY ZELLIJ* KITTY_* ALACRITTY_* WEZTERM_* GHOSTTY_* TILIX_ID TERMINATOR_* \
    ITERM_* LC_TERMINAL* VSCODE_* NVIM SWAYSOCK I3SOCK HYPRLAND_* STARSHIP_* ATUIN_* P9K_* _P9K_* XPC_* __CF* \
    SECURITYSESSIONID LaunchInstanceID WT_SESSION WT_PROFILE_ID WSL_* COMPUTERNAME USERPROFILE SESSIONNAME =* \
    SLURM* PBS_* LSB_* SGE_* NSLOTS PMI_* PMIX_* CUDA_VISIBLE_DEVICES ROCR_VISIBLE_DEVICES HIP_VISIBLE_DEVICES \
    NVIDIA_VISIBLE_DEVICES GPU_DEVICE_ORDINAL JOB_ID JOB_CONFINED JOB_PROJECT MUTIRAO_* P2P_* NODE_TO NODE_TOKEN* \
    NODE_SECRET* NODE_SEAL_* NODE_REDIS_* NODE_MQTT_* NODE_TLS_CA NODE_TLS_CERT NODE_TLS_KEY NODE_CONFIG NODE_DATA_DIR";

/// Whether `name` is in a space-separated list. An entry ending in `*` matches as a prefix.
pub fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|entry| entry.strip_suffix('*').map_or(entry == name, |prefix| name.starts_with(prefix)))
}

/// Whether `--inherit-env` passes this variable on.
pub fn is_inherited(name: &str) -> bool {
    !is_listed(NOT_INHERITED, name)
}

/// The checksums of the names of the variables that this worker passes on to commands, for `WorkerResources::variables`.
/// Those of the session and the locale are left out, because a guest gets its own. At most 128 are listed, because the
/// list is part of every heartbeat.
pub fn variable_checksums() -> Vec<u32> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    names.filter(|name| is_lab_setting(name)).take(128).map(checksum).collect()
}

/// Whether an environment variable may be part of how a lab has configured its workers, such as `DATA_ROOT`. A job that
/// reads one may behave differently on another lab's worker. Names with lower-case letters are taken to be a script's
/// own variables.
pub fn is_lab_setting(name: &str) -> bool {
    name.starts_with(|letter: char| letter.is_ascii_uppercase())
        && !name.contains(|letter: char| letter.is_ascii_lowercase())
        && is_inherited(name)
        && !is_listed("PATH SHELL INPUT OUTPUT ATTEMPT TZ LANG LANGUAGE LC_*", name)
}

/// If `variable` is a function exported by bash, returns the function's name.
pub fn exported_function_name(variable: &str) -> Option<&str> {
    let name = variable.strip_prefix("BASH_FUNC_")?;
    name.strip_suffix("%%").or(name.strip_suffix("()"))
}

/// Computes the checksum by which a client and a worker compare an environment variable, as stored in
/// `TerminalSnapshot::settings`. Environment modules (`module load`) are compared through `PATH` and `LD_LIBRARY_PATH`,
/// because a lab stores only their effect on those paths.
pub fn setting_checksum(name: &str, value_of: &dyn Fn(&str) -> Option<OsString>) -> u32 {
    if name == "LANG" {
        // Only the sort order of `LANG` matters. `LC_ALL` and `LC_COLLATE` override it, and all C locales sort alike.
        let locale = ["LC_ALL", "LC_COLLATE", name].into_iter().filter_map(value_of).find(|value| !value.is_empty());
        let locale = locale.unwrap_or_default().to_string_lossy().into_owned();
        return checksum(locale.split('.').next().filter(|it| !matches!(*it, "C" | "POSIX")).unwrap_or_default());
    }
    let names: &[&str] = if name == MODULES { &["PATH", "LD_LIBRARY_PATH"] } else { &[name] };
    checksum(OsString::from_iter(names.iter().filter_map(|name| value_of(name))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_and_the_session_are_not_inherited() {
        assert_eq!(["NODE_TOKEN", "SSH_TTY", "SLURM_JOB_ID", "HOME"].map(is_inherited), [false; 4]);
        assert_eq!(["NODE_ENV", "PATH", "BASH_FUNC_f%%", "AWS_SESSION_TOKEN", "TERMS"].map(is_inherited), [true; 5]);
    }
}
