//! Environment modules, with Lmod or the Tcl implementation. `up` stores their names, and each allocation loads them.
//!
//! The values that modules set are never stored, because they cannot be told from the user's secrets.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mutirao_lab::Outcome;
use mutirao_slurm::commands::last_words;
use mutirao_sorted::SortedMap;
use mutirao_wire::terminal::{MODULES, function_in, is_listed};
use serde::{Deserialize, Serialize};

/// The variables that tell the command `module` where its files are.
const SETTINGS: &str = "MODULEPATH MODULEPATH_ROOT MODULERCFILE MODULES_SITECONFIG LMOD_PACKAGE_PATH LMOD_RC LMOD_MODULERC* \
    LMOD_SYSTEM_DEFAULT_MODULES LMOD_SYSTEM_NAME LMOD_SYSHOST LMOD_SITE_NAME LMOD_CONFIG_DIR";

/// Where distributions define that command, for a terminal that lacks it.
const USUAL_INITS: [&str; 3] = ["/etc/profile.d/z00_lmod.sh", "/etc/profile.d/lmod.sh", "/etc/profile.d/modules.sh"];

/// Prints the environment with exactly the modules in its arguments. If loading them together fails, they may need the
/// site's profile, or one of them may load a default that the user has swapped.
const LOAD: &str = r#"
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
pub(super) struct Modules {
    /// The bash script that defines the command `module`.
    init: PathBuf,
    settings: SortedMap<String, String>,
    /// In the order in which they were loaded.
    pub(super) loaded: Vec<String>,
}

impl Modules {
    /// Those of this process. `None` if the machine has no module system.
    pub(super) fn of_terminal() -> Option<Modules> {
        let own = env::var_os("MODULESHOME").map(|home| Path::new(&home).join("init/bash"));
        let init = own.into_iter().chain(USUAL_INITS.map(PathBuf::from)).find(|path| path.is_file())?;
        let settings = super::variables_of_terminal().filter(|(name, _)| is_listed(SETTINGS, name)).collect();
        let loaded = env::var(MODULES).unwrap_or_default().split_terminator(':').map(str::to_owned).collect();
        Some(Modules { init, settings, loaded })
    }

    /// Loads them in a shell of their own, and returns its variables and exported functions. `base` has the stored
    /// variables of jobs. Fails with the words of the module system if one cannot be loaded.
    pub(super) fn load(&self, base: &SortedMap<String, String>) -> Outcome<SortedMap<String, String>> {
        if self.loaded.is_empty() && !self.init.is_file() {
            return Ok(SortedMap::new());
        }
        let mut command = Command::new("bash");
        command.args(["-c", LOAD]).arg(&self.init).args(&self.loaded).stdin(Stdio::null());
        // The stored search paths already have the modules' entries. Unloading a module would leave those behind.
        command.env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin").envs(self.settings.iter());
        let output = command.envs(base.iter().filter(|(name, _)| !name.ends_with("PATH"))).output()?;
        if !output.status.success() {
            let why = last_words(&String::from_utf8_lossy(&output.stderr));
            Err(format!("cannot load the modules {}: {why}", self.loaded.join(" ")))?;
        }
        let printed = String::from_utf8_lossy(&output.stdout);
        let all = printed.split('\0').filter_map(|entry| entry.split_once('='));
        let wanted = all.filter(|(name, _)| !is_listed("_ PWD OLDPWD SHLVL TMPDIR", name));
        Ok(wanted.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }
}

/// A script for `BASH_ENV` that defines the functions among these variables. Dash drops them from the environment, so a
/// bash script that `sh -c` starts would lack them.
pub(super) fn definitions(variables: &SortedMap<String, String>) -> String {
    let functions = variables.iter().filter_map(|(name, body)| Some((function_in(name)?, body)));
    functions.map(|(name, body)| format!("{name} {body}\nexport -f {name}\n")).collect()
}
