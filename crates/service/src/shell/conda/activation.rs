//! Activates an environment for a command, from the variables that `install.sh` has recorded.
//!
//! A guest may have written that record, so it is never read through a symlink, and only the command itself gets the
//! variables.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::Command;
use std::{env, fs, io};

use mutirao_process::sandbox::SandboxSpec;
use mutirao_wire::project::ROOT_VARIABLE;
use mutirao_wire::terminal::ENVIRONMENTS;
use serde_json::{Map, Value};

use super::PREFIX;
use crate::set_unless_given;

/// Where an environment that has R keeps its packages.
const R_LIBRARY: &str = "lib/R/library";

const MAX_RECORD_BYTES: u64 = 128 << 10;

/// Prefixes of the worker's variables that would mix the machine owner's software into the environment.
const OWNER_PREFIXES: &str = "PYTHON R_ CONDA_ MAMBA_ VIRTUAL_ENV PERL5 PERLLIB JULIA_ RUBY GEM_ NODE_PATH CLASSPATH";

/// Variables that hold search paths. For these, the job's value is appended to the conda environment's. For all other
/// variables, the job's value replaces the environment's.
const SEARCH_PATHS: [&str; 6] = ["PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "R_LIBS", "PERL5LIB", "CLASSPATH"];

/// A copy of `FILES` for the hooks of editable packages. Scripts and Makefiles often use that name for other things.
pub(in crate::shell) const FILES_COPY: &str = "MUTIRAO_FILES";

/// What stands for the root of the job's project in the variables of a bundle.
fn root_placeholder() -> String {
    format!("${{{ROOT_VARIABLE}}}")
}

/// Reads a file written by the installer, rejecting symlinks and oversized files.
pub(super) fn read_record(path: &Path) -> io::Result<String> {
    let found = path.symlink_metadata()?;
    if !found.is_file() || found.len() > MAX_RECORD_BYTES {
        return Err(io::Error::other("the environment's saved variables are too large, or not in a regular file"));
    }
    fs::read_to_string(path)
}

/// Reads the activation variables of the environment installed in `dir`.
pub(super) fn read(dir: &Path) -> io::Result<BTreeMap<String, String>> {
    let record = read_record(&dir.join("activation"))?;
    let mut parts = record.split('\0');
    let file_variables: Map<String, Value> = serde_json::from_str(parts.next().unwrap_or_default())?;
    let library = dir.join(PREFIX).join(R_LIBRARY);
    let library_text = library.display().to_string();
    // Keep the environment's Python and R away from the packages in the machine owner's home directory.
    let for_r = library.exists().then_some(("R_LIBS_USER", &*library_text));
    let all = [("PYTHONNOUSERSITE", "1")].into_iter().chain(for_r).chain(parts.filter_map(|part| part.split_once('=')));
    let mut variables = BTreeMap::new();
    variables.extend(all.map(|(name, value)| (name.to_owned(), value.to_owned())));
    if !ENVIRONMENTS.iter().any(|(name, _)| variables.contains_key(*name)) {
        return Err(io::Error::other("a package's activation script exited early"));
    }
    for (name, value) in file_variables {
        let mut value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        if let Some(rest) = variables.get(&name)
            && SEARCH_PATHS.contains(&&*name)
            && value.contains(&root_placeholder())
        {
            value = format!("{value}:{rest}");
        }
        variables.insert(name, value);
    }
    Ok(variables)
}

fn explicit_value(command: &Command, name: &str) -> Option<OsString> {
    command.get_envs().find(|(other, _)| *other == name)?.1.map(OsStr::to_owned)
}

/// Activates the environment installed in `dir` for a command. As in a terminal, its variables replace those that the
/// command has only inherited, for which `is_inherited` is true.
pub(in crate::shell) fn apply(
    dir: &Path,
    command: &mut Command,
    sandbox: Option<&mut SandboxSpec>,
    is_inherited: &dyn Fn(&str) -> bool,
) -> io::Result<()> {
    let dir = crate::real_dir(dir)?;
    let default_path = sandbox.as_deref().map_or_else(|| env::var_os("PATH"), SandboxSpec::search_path);
    set_unless_given(command, "PATH", default_path.unwrap_or_else(|| "/usr/bin:/bin".into()));
    let install_home = dir.join("home").display().to_string();
    let home = explicit_value(command, "HOME").or_else(|| env::var_os("HOME")).unwrap_or_default();
    let temporary = explicit_value(command, "TMPDIR").unwrap_or_else(|| env::temp_dir().into());
    let files = explicit_value(command, FILES_COPY).or_else(|| explicit_value(command, "FILES"));
    command.envs(files.iter().map(|files| (FILES_COPY, files)));
    let project = explicit_value(command, ROOT_VARIABLE);
    let mut variables = read(&dir)?;
    // Only a project's job has its user's home. These relative paths keep any other from the owner's settings for R.
    let has_r = dir.join(PREFIX).join(R_LIBRARY).exists();
    if has_r && project.is_none() {
        for (name, file) in [("R_PROFILE_USER", ".Rprofile"), ("R_ENVIRON_USER", ".Renviron")] {
            variables.entry(name.to_owned()).or_insert_with(|| file.to_owned());
        }
    }
    let root = project.or(files).unwrap_or_default();
    for (name, value) in variables {
        let value = value.replace(&root_placeholder(), &root.to_string_lossy());
        let value = value.replace(&format!("{install_home}/.tmpdir"), &temporary.to_string_lossy());
        let value = OsString::from(value.replace(&install_home, &home.to_string_lossy()));
        match explicit_value(command, &name) {
            Some(own) if SEARCH_PATHS.contains(&&*name) => _ = command.env(name, [value, own].join(OsStr::new(":"))),
            Some(_) if !is_inherited(&name) => {}
            // That includes a variable that was removed because the submitter's terminal lacks it.
            _ => _ = command.env(name, value),
        }
    }
    if let Some(sandbox) = sandbox {
        // A sandboxed command inherits none of the owner's variables anyway.
        sandbox.allow_read(&dir);
        return Ok(());
    }
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        let is_owner_variable =
            OWNER_PREFIXES.split(' ').any(|start| name.starts_with(start)) && name != "PYTHONUNBUFFERED";
        let is_for_other_r = name.starts_with("R_") && !has_r;
        if is_owner_variable && !is_for_other_r && explicit_value(command, &name).is_none() {
            command.env_remove(name);
        }
    }
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn job_variables_override_the_file_and_scripts_and_symlinks_are_not_followed() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().canonicalize().unwrap();
        let record = dir.join("activation");
        let cache = format!("CACHE={}/home/cache", dir.display());
        let parts = [
            r#"{"A":"file","b":2,"PATH":"${JOB_PROJECT}/bin"}"#,
            "CONDA_PREFIX=/env",
            "b=script",
            "PATH=/env/bin",
            &cache,
        ];
        fs::write(&record, parts.join("\0")).unwrap();
        let mut command = Command::new("true");
        command.envs([("A", "job"), ("b", "terminal"), ("PATH", "/job"), ("HOME", "/ana"), (ROOT_VARIABLE, "/p")]);
        apply(&dir, &mut command, None, &|name| name == "b").unwrap();
        let values = ["A", "b", "PATH", "CACHE"].map(|name| explicit_value(&command, name).unwrap());
        assert_eq!(values, ["job", "2", "/p/bin:/env/bin:/job", "/ana/cache"]);
        assert_eq!(explicit_value(&command, "R_PROFILE_USER"), None);
        let mut without_project = Command::new("true");
        apply(&dir, &mut without_project, None, &|_| false).unwrap();
        assert_eq!(["R_PROFILE_USER", "R_LIBS_USER"].map(|name| explicit_value(&without_project, name)), [None, None]);
        fs::create_dir_all(dir.join(PREFIX).join(R_LIBRARY)).unwrap();
        apply(&dir, &mut without_project, None, &|_| false).unwrap();
        assert_eq!(explicit_value(&without_project, "R_PROFILE_USER").unwrap(), ".Rprofile");

        fs::rename(&record, dir.join("other")).unwrap();
        std::os::unix::fs::symlink("other", record).unwrap();
        assert!(read(&dir).is_err());
    }
}
