//! Gives a guest the time zone and the locale of its own master. They decide dates, sorting and the decimal mark.
//!
//! The master puts the variables from [`of_this_process`] into `locale` in the `PARAMS` of a command for a neighbour.
//! A worker that lacks such a zone or locale keeps its own and warns, because the C library would silently use UTC or
//! ASCII. It still runs the command: most commands depend on neither.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

use mutirao_wire::command::CommandSpec;
use mutirao_wire::{Json, MAX_QUOTE, quote};
use serde_json::json;

use crate::set_unless_given;

const ZONE: &str = "TZ";
const CATEGORIES: [&str; 6] = ["LANG", "LC_ALL", "LC_COLLATE", "LC_CTYPE", "LC_NUMERIC", "LC_TIME"];

/// Whether a master sends this variable.
pub fn is_sent(name: &str) -> bool {
    name == ZONE || CATEGORIES.contains(&name)
}

/// The variables that give another machine the zone and the locale of this process. `None` except on Linux, because
/// other systems name them differently.
pub fn of_this_process() -> Option<Json> {
    if !cfg!(target_os = "linux") {
        return None;
    }
    let mut variables = BTreeMap::from_iter(CATEGORIES.iter().filter_map(|&name| Some((name, env::var(name).ok()?))));
    if variables.get("LC_ALL").is_some_and(|value| !value.is_empty()) {
        variables.retain(|name, _| *name == "LC_ALL");
    }
    // If one of these locales is not installed here, programs at home use the C locale, so guests must use it too.
    if !variables.values().all(|value| has_locale(value)) {
        variables.clear();
    }
    variables.extend(zone_name(&env::var(ZONE).unwrap_or("/etc/localtime".into())).map(|name| (ZONE, name)));
    Some(Json::of(&json!(variables)))
}

/// Turns a value of `TZ` into one that names no path. `None` for a file whose name does not tell its zone.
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
    // A rule such as `<-03>3` needs no file.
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

/// `pt_BR.UTF-8` and `pt_BR.utf8` are one locale.
fn normalised(name: &str) -> String {
    match name.split_once('.') {
        Some((language, charset)) => format!("{language}.{}", charset.to_lowercase().replace('-', "")),
        None => name.to_owned(),
    }
}

/// The master's value of a variable, unless the job has its own.
fn wanted<'p>(spec: &'p CommandSpec, name: &str) -> Option<&'p str> {
    if spec.env.contains_key(name) { None } else { spec.locale.as_ref()?.get(name).map(String::as_str) }
}

fn missing_locale(spec: &CommandSpec) -> Option<&str> {
    CATEGORIES.iter().filter_map(|name| wanted(spec, name)).find(|value| !has_locale(value))
}

/// Gives a command the time zone and the locale of its spec. Variables that the job has set take precedence.
pub(crate) fn apply(command: &mut Command, spec: &CommandSpec) {
    if cfg!(windows) || spec.locale.is_none() {
        return;
    }
    if let Some(zone) = wanted(spec, ZONE).filter(|zone| has_zone(zone)) {
        set_unless_given(command, ZONE, zone);
    }
    if missing_locale(spec).is_none() {
        for name in CATEGORIES {
            match wanted(spec, name) {
                Some(value) => set_unless_given(command, name, value),
                // An empty variable counts as unset.
                None if env::var_os(name).is_some() => set_unless_given(command, name, ""),
                None => {}
            }
        }
    }
}

/// Lines for the standard error of a command, about what [`apply`] could not give it. Usually there are none.
pub(crate) fn warnings(spec: &CommandSpec) -> String {
    let line = |kind: &str, name: &str, effect: &str, remedy: &str| {
        let name = quote(name, MAX_QUOTE);
        format!("[this worker lacks the {kind} {name}, so {effect} may differ; try --env {remedy}]\n")
    };
    let mut lines = String::new();
    if let Some(zone) = wanted(spec, ZONE).filter(|zone| !has_zone(zone)) {
        lines += &line("time zone", zone, "times", "TZ=UTC");
    }
    if !spec.env.contains_key("LC_ALL")
        && let Some(locale) = missing_locale(spec)
    {
        lines += &line("locale", locale, "sorting and numbers", "LC_ALL=C.UTF-8");
    }
    lines
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_missing_zone_or_locale_is_named_unless_the_job_has_its_own() {
        for zone in ["Nowhere/Town", "../../../etc/passwd", ":/home/a1", "A3\0"] {
            let locale = json!({"TZ": zone, "LANG": "C", "LC_NUMERIC": "xx_XX.UTF-8", "PATH": "/a"});
            let mut spec = CommandSpec::from(json!({"locale": locale}));
            let mut command = Command::new("true");
            apply(&mut command, &spec);
            assert_eq!(command.get_envs().count(), 0, "{zone}");
            let text = warnings(&spec);
            assert!(text.contains("lacks the time zone") && text.contains("xx_XX.UTF-8"), "{text}");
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
