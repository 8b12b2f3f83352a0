//! Support for environment modules (Lmod or the Tcl implementation). `up` stores the names of the loaded modules, and
//! each allocation loads them again.
//!
//! The variable values that modules set are never stored, because they cannot be distinguished from the user's secrets.

use std::collections::BTreeMap;
use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mutirao_conventions::variables::{exported_function_name, is_listed};
use mutirao_lab::LabResult;
use mutirao_slurm::commands::last_lines;
use mutirao_wire::terminal::MODULES;
use serde::{Deserialize, Serialize};

/// The variables that tell the `module` command where to find its files.
const SETTINGS: &str = "MODULEPATH MODULEPATH_ROOT MODULERCFILE MODULES_SITECONFIG LMOD_PACKAGE_PATH LMOD_RC LMOD_MODULERC* \
    LMOD_SYSTEM_DEFAULT_MODULES LMOD_SYSTEM_NAME LMOD_SYSHOST LMOD_SITE_NAME LMOD_CONFIG_DIR";

/// The scripts in which distributions define the `module` command, for terminals that lack it.
const DEFAULT_INIT_SCRIPTS: [&str; 3] =
    ["/etc/profile.d/z00_lmod.sh", "/etc/profile.d/lmod.sh", "/etc/profile.d/modules.sh"];

/// A script that loads exactly the modules given as arguments and prints the environment. If loading them all at once
/// fails, it sources the site's profile and loads them one by one, unloading any defaults that the user had swapped
/// out.
const LOAD_SCRIPT: &str = r#"
mutirao_wanted=("$@") mutirao_path=$MODULEPATH
set --
only_wanted() {
    local name
    for name in ${LOADEDMODULES//:/ }; do
        [[ " ${mutirao_wanted[*]} " == *" $name "* ]] || MODULES_AUTO_HANDLING=0 module --force unload "$name"
    done
}
begin() {
    . "$0"
    [ -z "$mutirao_path" ] || export MODULEPATH=$mutirao_path
    only_wanted
}
report() {
    [ "$(printf '%s\n' ${LOADEDMODULES//:/ } | sort)" = "$(printf '%s\n' "${mutirao_wanted[@]}" | sort)" ] || exit
    export -f module ml 2>/dev/null
    env -0 >&3
}
exec 3>&1 >&2
(begin; [ -z "$mutirao_wanted" ] || module load "${mutirao_wanted[@]}"; report) && exit
. /etc/profile
begin
for mutirao_name in "${mutirao_wanted[@]}"; do module load "$mutirao_name"; only_wanted; done
report
"#;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct EnvModules {
    /// The bash script that defines the command `module`.
    init: PathBuf,
    settings: BTreeMap<String, String>,
    /// The names of the loaded modules, in load order.
    pub(super) loaded: Vec<String>,
}

impl EnvModules {
    /// The modules loaded in this process's environment. `None` if the machine has no module system.
    pub(super) fn from_env() -> Option<EnvModules> {
        let own = env::var_os("MODULESHOME").map(|home| Path::new(&home).join("init/bash"));
        let init = own.into_iter().chain(DEFAULT_INIT_SCRIPTS.map(PathBuf::from)).find(|path| path.is_file())?;
        let settings = super::current_env().filter(|(name, _)| is_listed(SETTINGS, name)).collect();
        let loaded = env::var(MODULES).unwrap_or_default().split_terminator(':').map(str::to_owned).collect();
        Some(EnvModules { init, settings, loaded })
    }

    /// Loads the modules in a separate shell, and returns its variables and exported functions. `base` holds the stored
    /// job variables. Fails with the module system's message if a module cannot be loaded.
    pub(super) fn load(&self, base: &BTreeMap<String, String>) -> LabResult<BTreeMap<String, String>> {
        if self.loaded.is_empty() && !self.init.is_file() {
            return Ok(BTreeMap::new());
        }
        let mut command = Command::new("bash");
        command.args(["-c", LOAD_SCRIPT]).arg(&self.init).args(&self.loaded).stdin(Stdio::null());
        // Start with clean search paths. The stored ones already contain the modules' entries, which unloading a module
        // would then leave behind.
        command.env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin").envs(self.settings.iter());
        let output = command.envs(base.iter().filter(|(name, _)| !name.ends_with("PATH"))).output()?;
        if !output.status.success() {
            let why = last_lines(&String::from_utf8_lossy(&output.stderr));
            Err(format!("cannot load the modules {}: {why}", self.loaded.join(" ")))?;
        }
        let printed = String::from_utf8_lossy(&output.stdout);
        let all = printed.split('\0').filter_map(|entry| entry.split_once('='));
        let wanted = all.filter(|(name, _)| !is_listed("_ PWD OLDPWD SHLVL TMPDIR", name));
        Ok(wanted.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }
}

/// Builds a `BASH_ENV` script that defines the shell functions exported in `variables`. Dash strips them from the
/// environment, so a bash script started through `sh -c` would not see them.
pub(super) fn function_definitions(variables: &BTreeMap<String, String>) -> String {
    let functions = variables.iter().filter_map(|(name, body)| Some((exported_function_name(name)?, body)));
    functions.map(|(name, body)| format!("{name} {body}\nexport -f {name}\n")).collect()
}
