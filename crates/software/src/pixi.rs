//! Has the user's pixi install an environment, and finds the variables that its manifest declares.
//!
//! Only constant values are sent, and for a job in its project also paths into that. Any other expanded value may be a
//! secret, or a path of this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{env, io};

use serde::Deserialize;

use crate::choice::is_same;
use crate::conda::environment_file::read_text;
use crate::installed::InstalledEnvironment;
use crate::managers::command_for;
use crate::step::listed;
use crate::{SoftwareReporter, in_job};

/// pixi's own variables that describe the project.
const PROJECT_VARIABLES: [&str; 5] = [
    "PIXI_PROJECT_ROOT",
    "PIXI_PROJECT_MANIFEST",
    "PIXI_PROJECT_NAME",
    "PIXI_PROJECT_VERSION",
    "PIXI_ENVIRONMENT_NAME",
];

#[derive(Default, Deserialize)]
struct PixiActivation {
    environment_variables: BTreeMap<String, String>,
}

impl PixiActivation {
    fn of(manifest: &Path, options: &[&str], what: &str, reporter: SoftwareReporter) -> io::Result<PixiActivation> {
        let mut hook = command_for("pixi", manifest.parent().unwrap_or(manifest))?;
        hook.args(["shell-hook", "--json"]).args(options).arg("--manifest-path").arg(manifest);
        Ok(serde_json::from_str(&reporter.run(what, &mut hook)?)?)
    }

    /// pixi does not list a variable that already has its value, as in `pixi shell`.
    fn get(&self, name: &str) -> Option<String> {
        self.environment_variables.get(name).cloned().or_else(|| env::var(name).ok())
    }
}

/// The environment that is active in `pixi shell` or `pixi run`, or else the default one, brought up to date with the
/// lock file. `root` is that of the project in which the jobs run.
pub(crate) fn locked(
    manifest: &Path,
    root: Option<&Path>,
    reporter: SoftwareReporter,
) -> io::Result<InstalledEnvironment> {
    prepared(manifest, &["--locked", "--environment", &active_name(manifest)], root, reporter)
}

/// The name of the project's environment that is active in this terminal, or else of the default one.
pub(crate) fn active_name(manifest: &Path) -> String {
    match env::var_os("PIXI_PROJECT_MANIFEST").zip(env::var("PIXI_ENVIRONMENT_NAME").ok()) {
        Some((active, name)) if is_same(manifest, active.as_ref()) => name,
        _ => "default".to_owned(),
    }
}

/// The environment that pixi installs for these options of `pixi run`.
pub(crate) fn prepared(
    manifest: &Path,
    options: &[&str],
    root: Option<&Path>,
    reporter: SoftwareReporter,
) -> io::Result<InstalledEnvironment> {
    let active = PixiActivation::of(manifest, options, "checking the environment against pixi.lock", reporter)?;
    let prefix = active.get("CONDA_PREFIX").ok_or_else(|| io::Error::other("pixi did not name its environment"))?;
    let prefix = PathBuf::from(prefix);
    // The project has only a link to a detached environment.
    let own = manifest.with_file_name(".pixi/envs").join(prefix.file_name().unwrap_or_default());
    let mut environment = InstalledEnvironment::at(if is_same(&own, &prefix) { &own } else { &prefix })?;
    add_variables(&mut environment, manifest, &active, root)?;
    Ok(environment)
}

/// The environment at `.pixi/envs/NAME`, as it is installed.
pub(crate) fn installed(
    prefix: &Path,
    manifest: &Path,
    root: Option<&Path>,
    reporter: SoftwareReporter,
) -> io::Result<InstalledEnvironment> {
    let mut environment = InstalledEnvironment::at(prefix)?;
    let name = prefix.file_name().unwrap_or_default().to_string_lossy();
    let options = ["--frozen", "--no-install", "--environment", &name];
    match PixiActivation::of(manifest, &options, "reading pixi's variables", reporter) {
        Ok(active) => add_variables(&mut environment, manifest, &active, root)?,
        Err(error) if read_text(manifest)?.contains("activation") => {
            let what = format!("jobs do not get the variables of {}", manifest.display());
            environment.warnings.push(format!("{what}; set what they need with --env: {error}"));
        }
        Err(_) => {}
    }
    Ok(environment)
}

fn add_variables(
    environment: &mut InstalledEnvironment,
    manifest: &Path,
    active: &PixiActivation,
    root: Option<&Path>,
) -> io::Result<()> {
    let table: toml::Table = read_text(manifest)?.parse().map_err(io::Error::other)?;
    let mut declarations = Vec::new();
    let mut omitted = BTreeSet::new();
    let mut tables = vec![&table];
    // Features and platforms have `activation` tables of their own. Only pixi knows which of them apply.
    while let Some(table) = tables.pop() {
        tables.extend(table.values().filter_map(toml::Value::as_table));
        let section = |key: &str| table.get("activation")?.get(key);
        let scripts = section("scripts").and_then(toml::Value::as_array).into_iter().flatten();
        omitted.extend(scripts.filter_map(toml::Value::as_str).map(str::to_owned));
        let variables = section("env").and_then(toml::Value::as_table).into_iter().flatten();
        declarations.extend(variables.filter_map(|(name, value)| Some((&**name, value.as_str()?.to_owned()))));
    }
    if root.is_some() {
        declarations.extend(PROJECT_VARIABLES.into_iter().filter_map(|name| Some((name, active.get(name)?))));
    }
    let places = [
        ("PIXI_PROJECT_ROOT", manifest.parent().unwrap_or(manifest)),
        ("CONDA_PREFIX", environment.origin.as_deref().unwrap_or(manifest)),
    ];
    for (name, declared) in declarations {
        let Some(value) = active.get(name) else { continue };
        let is_constant = !declared.contains(['$', '`']);
        if is_constant && declared != value {
            continue;
        }
        match root.and_then(|root| following(name, &declared, &value, &places, root)) {
            Some(value) => _ = environment.variables.insert(name.to_owned(), value),
            None if is_constant => _ = environment.variables.insert(name.to_owned(), value),
            None => _ = omitted.insert(format!("${name}")),
        }
    }
    omitted.retain(|name| name.strip_prefix('$').is_none_or(|name| !environment.variables.contains_key(name)));
    if !omitted.is_empty() {
        let what = "jobs do not get pixi's activation scripts and computed variables";
        environment.warnings.push(format!("{what} ({}); set what they need with --env", listed(&omitted)));
    }
    Ok(())
}

/// The job's value for a declaration that has given `value` here, if it uses no variables but the `places` in the project
/// at `root`. A search path may also end with its own earlier value, which is the worker's.
fn following(name: &str, declared: &str, value: &str, places: &[(&str, &Path)], root: &Path) -> Option<String> {
    let spellings = |name: &str| [format!("${{{name}}}"), format!("${name}")];
    let start = spellings(name).iter().find_map(|own| declared.strip_suffix(own)?.strip_suffix(':'));
    let mut expanded = start.unwrap_or(declared).to_owned();
    for (place, path) in places.iter().filter(|(_, path)| path.starts_with(root)) {
        expanded = spellings(place).iter().fold(expanded, |text, it| text.replace(it, &path.to_string_lossy()));
    }
    let applies = if start.is_some() { value.contains(&expanded) } else { value == expanded };
    let moved = Vec::from_iter(expanded.split(':').map(|entry| in_job(root, entry.as_ref()).unwrap_or(entry.into())));
    let moved = moved.join(":");
    (applies && moved != expanded).then_some(moved)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn only_paths_into_the_project_follow_it() {
        let places = [("PIXI_PROJECT_ROOT", Path::new("/p/a")), ("CONDA_PREFIX", Path::new("/envs/a"))];
        for (declared, value, expected) in [
            ("$PIXI_PROJECT_ROOT/data", "/p/a/data", Some("${JOB_PROJECT}/a/data")),
            ("${PIXI_PROJECT_ROOT}/bin:$X", "/p/a/bin:/home/bin", Some("${JOB_PROJECT}/a/bin")),
            ("/p:/p2", "/p:/p2", Some("${JOB_PROJECT}:/p2")),
            ("$PIXI_PROJECT_ROOT/of-another-feature", "/p/a/data", None),
            ("$PIXI_PROJECT_ROOT/$TOKEN", "/p/a/secret", None),
            ("$CONDA_PREFIX/lib", "/envs/a/lib", None),
        ] {
            assert_eq!(following("X", declared, value, &places, Path::new("/p")).as_deref(), expected, "{declared}");
        }
    }
}
