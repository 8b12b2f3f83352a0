//! Runs a job with the time zone and locale of its own master, since these affect dates, sorting and the decimal
//! separator.
//!
//! The master adds [`current_variables`] to a command's `PARAMS`: as `locale` for a neighbour, and as `default_locale`
//! for its own lab's workers. `--env`, inherited variables and, within the job's own lab, `up --env` take precedence. A
//! worker without that zone or locale keeps its own and warns, because the C library would silently fall back to UTC or
//! ASCII. It still runs the command, since most commands depend on neither.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

use mutirao_wire::command::CommandSpec;
use mutirao_wire::terminal::InheritedVariables;
use mutirao_wire::{Json, MAX_QUOTE, quote};
use serde_json::json;

use crate::set_unless_given;

const ZONE: &str = "TZ";
const CATEGORIES: [&str; 6] = ["LANG", "LC_ALL", "LC_COLLATE", "LC_CTYPE", "LC_NUMERIC", "LC_TIME"];

/// The variable in which the supervisor lists the variables set with `up --env`, separated by spaces.
pub const NAMED_VARIABLES: &str = "MUTIRAO_NAMED_VARIABLES";

/// Whether this node belongs to a lab. Outside a lab, all of a node's variables count as its user's choice.
pub fn is_in_lab() -> bool {
    env::var_os(NAMED_VARIABLES).is_some()
}

/// Whether the owner of this worker has set a variable with `up --env`.
pub(crate) fn is_set_by_owner(name: &str) -> bool {
    env::var(NAMED_VARIABLES).is_ok_and(|names| names.split(' ').any(|named| named == name))
}

/// The time zone of this process, as a value of `TZ` for another machine.
pub fn local_zone() -> Option<&'static str> {
    static NAME: LazyLock<Option<String>> =
        LazyLock::new(|| zone_name(&env::var(ZONE).unwrap_or("/etc/localtime".into())));
    if cfg!(unix) { NAME.as_deref() } else { None }
}

/// Whether this is one of the time zone or locale variables that a master sends.
pub fn is_locale_variable(name: &str) -> bool {
    name == ZONE || CATEGORIES.contains(&name)
}

/// The variables that give another machine the zone and the locale of this process. `None` except on Linux, because
/// other systems name them differently.
pub fn current_variables() -> Option<Json> {
    if !cfg!(target_os = "linux") {
        return None;
    }
    let mut variables = BTreeMap::from_iter(CATEGORIES.iter().filter_map(|&name| Some((name, env::var(name).ok()?))));
    if variables.get("LC_ALL").is_some_and(|value| !value.is_empty()) {
        variables.retain(|name, _| *name == "LC_ALL");
    }
    // If one of these locales is not installed, local programs fall back to the C locale, so jobs that run elsewhere
    // must too.
    if !variables.values().all(|value| has_locale(value)) {
        variables.clear();
    }
    variables.extend(local_zone().map(|name| (ZONE, name.to_owned())));
    Some(Json::of(&json!(variables)))
}

/// Converts a `TZ` value to a portable form without a path. `None` if the zone cannot be derived from the file name.
fn zone_name(value: &str) -> Option<String> {
    let value = value.trim_start_matches(':');
    if !value.starts_with('/') {
        return Some(value.to_owned());
    }
    let Ok(file) = fs::canonicalize(value) else { return Some("UTC".to_owned()) };
    Some(file.to_str()?.split_once("/zoneinfo/")?.1.to_owned())
}

fn has_zone(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_graphic()) && !name.starts_with(['/', ':']);
    // A POSIX `TZ` rule such as `<-03>3` states the offset itself, so it needs no zoneinfo file.
    let is_rule = name.bytes().take_while(|byte| *byte != b'/').any(|byte| byte.is_ascii_digit());
    is_plain
        && !name.contains("..")
        && (is_rule || matches!(name, "" | "UTC" | "Etc/UTC") || Path::new("/usr/share/zoneinfo").join(name).is_file())
}

fn has_locale(name: &str) -> bool {
    static INSTALLED: LazyLock<String> = LazyLock::new(|| {
        let listed = Command::new("locale").arg("-a").output();
        listed.map(|listed| String::from_utf8_lossy(&listed.stdout).into_owned()).unwrap_or_default()
    });
    let name = normalised(name);
    matches!(&*name, "" | "C" | "POSIX" | "C.utf8") || INSTALLED.lines().any(|known| normalised(known) == name)
}

/// Normalises a locale name, so that `pt_BR.UTF-8` equals `pt_BR.utf8`.
fn normalised(name: &str) -> String {
    match name.split_once('.') {
        Some((language, charset)) => format!("{language}.{}", charset.to_lowercase().replace('-', "")),
        None => name.to_owned(),
    }
}

/// The time zone and the locale that a command should have, and that this worker has not installed.
#[derive(Default)]
pub(crate) struct MissingLocale {
    pub(crate) zone: Option<String>,
    pub(crate) locale: Option<String>,
}

/// The time zone and locale variables for a command. `None` if it should keep the worker's.
fn wanted_variables(spec: &CommandSpec, inherited: Option<&InheritedVariables>) -> Option<BTreeMap<String, String>> {
    let mut wanted = match (inherited, &spec.locale) {
        (Some(InheritedVariables(all)), _) => {
            let own = all.iter().filter(|(name, _)| is_locale_variable(name));
            own.map(|(name, value)| (name.clone(), value.to_string_lossy().into_owned())).collect()
        }
        (None, Some(locale)) => locale.clone(),
        (None, None) if is_in_lab() => spec.default_locale.clone()?,
        (None, None) => return None,
    };
    let follows_owner = |name: &&str| inherited.is_none() && spec.locale.is_none() && is_set_by_owner(name);
    // Turn `LC_ALL` into `LANG`, so that it does not override a category that was set explicitly.
    if CATEGORIES.iter().any(|name| spec.env.contains_key(*name) || follows_owner(name))
        && let Some(all) = wanted.remove("LC_ALL").filter(|all| !all.is_empty())
    {
        wanted.insert("LANG".to_owned(), all);
    }
    let set_by_owner = CATEGORIES.into_iter().chain([ZONE]).filter(follows_owner);
    wanted.extend(set_by_owner.map(|name| (name.to_owned(), env::var(name).unwrap_or_default())));
    wanted.retain(|name, _| !spec.env.contains_key(name));
    Some(wanted)
}

/// Gives a command the time zone and the locale of its job. Variables that it has already take precedence.
pub(crate) fn apply(
    command: &mut Command,
    spec: &CommandSpec,
    inherited: Option<&InheritedVariables>,
) -> MissingLocale {
    let mut missing = MissingLocale::default();
    let (Some(wanted), false) = (wanted_variables(spec, inherited), cfg!(windows)) else { return missing };
    // A value that the worker already uses needs no check that it is installed: the command will behave as it would in
    // a terminal on this machine.
    let is_own = |name: &str, value: &str| spec.locale.is_none() && env::var(name).is_ok_and(|own| own == value);
    match wanted.get(ZONE) {
        Some(zone) if has_zone(zone) || is_own(ZONE, zone) => set_unless_given(command, ZONE, zone),
        zone => missing.zone = zone.cloned(),
    }
    let not_installed = |name: &&str| wanted.get(*name).filter(|value| !is_own(name, value) && !has_locale(value));
    if let Some(locale) = CATEGORIES.iter().find_map(not_installed) {
        missing.locale = (!spec.env.contains_key("LC_ALL")).then(|| locale.clone());
        return missing;
    }
    for name in CATEGORIES {
        match wanted.get(name) {
            Some(value) => set_unless_given(command, name, value),
            // Hide the worker's own value by setting it to the empty string, which the C library treats as unset.
            None if env::var_os(name).is_some() => set_unless_given(command, name, ""),
            None => {}
        }
    }
    missing
}

impl MissingLocale {
    /// The warnings to add to the command's standard error, usually none.
    pub(crate) fn warnings(&self) -> String {
        let line = |kind: &str, name: &str, effect: &str, remedy: &str| {
            let name = quote(name, MAX_QUOTE);
            format!("[this worker does not have the {kind} {name}, so {effect} may differ; try --env {remedy}]\n")
        };
        let zone = self.zone.iter().map(|zone| line("time zone", zone, "times", "TZ=UTC"));
        zone.chain(self.locale.iter().map(|it| line("locale", it, "sorting and numbers", "LC_ALL=C.UTF-8"))).collect()
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    fn warnings(spec: &CommandSpec) -> String {
        apply(&mut Command::new("true"), spec, None).warnings()
    }

    #[test]
    fn a_missing_zone_or_locale_is_named_unless_the_job_has_its_own() {
        for zone in ["Nowhere/Town", "../../../etc/passwd", ":/home/a1", "A3\0"] {
            let locale = json!({"TZ": zone, "LANG": "C", "LC_NUMERIC": "xx_XX.UTF-8", "PATH": "/a"});
            let mut spec = CommandSpec::from(json!({"locale": locale}));
            let mut command = Command::new("true");
            apply(&mut command, &spec, None);
            assert_eq!(command.get_envs().count(), 0, "{zone}");
            let text = warnings(&spec);
            assert!(text.contains("does not have the time zone") && text.contains("xx_XX.UTF-8"), "{text}");
            spec.env = [("TZ".into(), "UTC".into()), ("LC_ALL".into(), "C".into())].into();
            assert_eq!(warnings(&spec), "");
        }
        assert_eq!(warnings(&json!({"locale": {"TZ": "CET-1CEST,M3.5.0,M10.5.0/3", "LANG": "C.UTF-8"}}).into()), "");
    }

    #[test]
    fn the_zone_of_the_system_is_named_by_its_link() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("localtime");
        let name = || zone_name(&format!(":{}", link.display()));
        assert_eq!(name().unwrap(), "UTC");
        fs::create_dir_all(dir.path().join("zoneinfo/Asia")).unwrap();
        fs::write(dir.path().join("zoneinfo/Asia/Tokyo"), "").unwrap();
        std::os::unix::fs::symlink("zoneinfo/Asia/Tokyo", &link).unwrap();
        assert_eq!(name().unwrap(), "Asia/Tokyo");
    }
}
