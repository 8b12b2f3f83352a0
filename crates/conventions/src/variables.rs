//! Classifies environment variables, for deciding which of them a job inherits.

/// Variables that no job inherits: those that describe the machine, the login session or allocated resources, and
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

/// The variables of the active Python or conda environment.
pub const ACTIVE_ENV_VARIABLES: &str = "CONDA_* VIRTUAL_ENV PYTHONHOME";

/// The settings of interpreters and numerical libraries, which change results without being named anywhere.
const SETTINGS: &str = "TZ LANG LANGUAGE LC_* POSIXLY_CORRECT PYTHON* R_* PERL* RUBYOPT JULIA_* JAVA_TOOL_OPTIONS \
    _JAVA_OPTIONS NODE_ENV NODE_OPTIONS GOMAXPROCS RUST_BACKTRACE RUST_LOG OMP_* GOMP_* KMP_* MKL_* OPENBLAS_* GOTO_* BLIS_* \
    VECLIB_* NUMEXPR_* NUMBA_* NPY_* NUMPY_* SCIPY_* SKLEARN_* PANDAS_* POLARS_* RAYON_* JAX_* XLA_* TF_* KERAS_* TORCH_* \
    PYTORCH_* CUBLAS_* CUDNN_* NVIDIA_TF32_OVERRIDE TOKENIZERS_PARALLELISM MPLBACKEND";

/// The words that mark a name as a credential's. The first list also matches the end of a word, as in `PGPASSWORD`.
const SECRET_ENDINGS: &str = "TOKEN SECRET SECRETS PASSWORD PASSWD PASSPHRASE APIKEY ACCESSKEY CREDENTIAL CREDENTIALS";
const SECRET_WORDS: &str = "KEY PASS SSHPASS PWD PW PAT AUTH AUTHORIZATION COOKIE CREDS DSN JWT WEBHOOK";

/// How the tokens of well-known services begin.
const TOKEN_PREFIXES: &str = "sk-* sk_live_* ghp_* gho_* ghs_* ghu_* github_pat_* glpat-* hf_* xoxb-* xoxp-* AKIA* ASIA* \
    AIza* ya29.* eyJ* npm_* pypi-*";

/// Whether `name` is in a space-separated list. An entry ending in `*` matches as a prefix.
pub fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|entry| entry.strip_suffix('*').map_or(entry == name, |prefix| name.starts_with(prefix)))
}

/// Whether jobs can inherit this variable.
pub fn is_inherited(name: &str) -> bool {
    !is_listed(NOT_INHERITED, name)
}

/// Whether a variable looks like a credential, by its name or its value. A number or a boolean never does.
pub fn is_credential(name: &str, value: &str) -> bool {
    if value.parse::<f64>().is_ok() || value.is_empty() || is_listed("true false yes no on off", &value.to_lowercase())
    {
        return false;
    }
    let is_secret =
        |word: &str| is_listed(SECRET_WORDS, word) || SECRET_ENDINGS.split(' ').any(|ending| word.ends_with(ending));
    let is_token = value.len() >= 20 && is_listed(TOKEN_PREFIXES, value) && !value.contains([' ', '/']);
    let has_login = |after_scheme: &str| {
        let authority = after_scheme.split(['/', ' ']).next().unwrap_or_default();
        authority.rsplit_once('@').is_some_and(|(login, _)| login.contains(':') || login.len() >= 20)
    };
    let lower_case = value.to_lowercase();
    (exported_function_name(name).is_none() && name.to_uppercase().split('_').any(is_secret))
        || is_token
        || value.split("://").skip(1).any(has_login)
        || ["private key-----", "password=", "accountkey="].iter().any(|mark| lower_case.contains(mark))
}

/// Whether a variable is a setting of an interpreter or a numerical library that means the same in another lab. One with
/// an absolute path does not.
pub fn is_portable_setting(name: &str, value: &str) -> bool {
    is_listed(SETTINGS, name) && !value.split([':', '=', ' ']).any(|part| part.starts_with('/'))
}

/// If `variable` is a function exported by bash, returns the function's name.
pub fn exported_function_name(variable: &str) -> Option<&str> {
    let name = variable.strip_prefix("BASH_FUNC_")?;
    name.strip_suffix("%%").or(name.strip_suffix("()"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_and_the_session_are_not_inherited() {
        assert_eq!(["NODE_TOKEN", "SSH_TTY", "SLURM_JOB_ID", "HOME"].map(is_inherited), [false; 4]);
        assert_eq!(["NODE_ENV", "PATH", "BASH_FUNC_f%%", "AWS_SESSION_TOKEN", "TERMS"].map(is_inherited), [true; 5]);
    }

    #[test]
    fn a_credential_is_recognised_by_its_name_or_its_value() {
        let looks_secret = |pair: &str| pair.split_once('=').is_some_and(|(name, value)| is_credential(name, value));
        for pair in ["HF_TOKEN=a", "PGPASSWORD=a", "api_key=a", "DB=postgres://a:b@c/d", "A=ghp_01234567890123456789"] {
            assert!(looks_secret(pair), "{pair}");
        }
        for pair in
            ["MAX_TOKEN=512", "USE_AUTH=False", "TOKENIZER=bpe", "MONKEY=a", "URL=ssh://git@a:22/b", "A=sk-learn"]
        {
            assert!(!looks_secret(pair), "{pair}");
        }
    }
}
