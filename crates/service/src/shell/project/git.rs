//! Confines Git to the repository in a job's copy of the user's directory. On a shared disk, the terminal's variables
//! or a search through the parent directories would lead it to the user's own.

use std::env;
use std::path::Path;
use std::process::Command;

use mutirao_wire::command::CommandSpec;
use mutirao_wire::project::ROOT_VARIABLE;

/// The variables that select a repository or a part of it. The client sends the selected one as `.git`.
const LOCATIONS: &str =
    "GIT_DIR GIT_WORK_TREE GIT_COMMON_DIR GIT_INDEX_FILE GIT_OBJECT_DIRECTORY GIT_ALTERNATE_OBJECT_DIRECTORIES";

const CEILING: &str = "GIT_CEILING_DIRECTORIES";

/// Sets the variables of a command whose job has the directory `dir`. Those of `--env` stay.
/// It concerns projects, and other jobs that return their whole directory.
pub(in crate::shell) fn confine(command: &mut Command, spec: &CommandSpec, dir: &Path) {
    if spec.project.is_none() && !spec.outputs.iter().any(|output| output == ".") {
        return;
    }
    for name in LOCATIONS.split(' ').filter(|name| !spec.env.contains_key(*name)) {
        if env::var_os(name).is_some() || command.get_envs().any(|(given, _)| given == name) {
            command.env_remove(name);
        }
    }
    let root = command.get_envs().find(|(name, _)| *name == ROOT_VARIABLE).and_then(|(_, root)| root);
    let above = root.map_or(dir, Path::new).parent().unwrap_or(dir).to_owned();
    if !spec.env.contains_key(CEILING) && above.ancestors().any(|dir| dir.join(".git").exists()) {
        command.env(CEILING, above);
    }
}
