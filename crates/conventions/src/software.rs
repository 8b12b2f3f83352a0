//! Decides whether a worker's software suits a job, and explains a mismatch.

use mutirao_wire::command::{CommandSpec, ImpliedNeeds, UnmetNeed, may_be_resident};
use mutirao_wire::conda::GLIBC;
use mutirao_wire::needs::WorkerResources;
use mutirao_wire::setup::PYTHON_PREFIX;
use mutirao_wire::software::is_platform;
use mutirao_wire::{Json, Needs, shell};

/// What to do if no worker can show a job its project at the project's own path.
pub const OWN_PATH_REMEDY: &str = "use relative paths or $JOB_PROJECT, or a Linux worker that allows user namespaces \
    (`mutirao doctor` says how)";

/// Whether a job requires a specific Python version.
pub fn needs_python(needs: &Needs) -> bool {
    needs.named().iter().any(|(name, _)| name.as_str().starts_with(PYTHON_PREFIX))
}

/// Whether the resource name is a later glibc version than `needed`.
pub fn is_later_glibc(name: &str, needed: &str) -> bool {
    let minor = |name: &str| name.strip_prefix(GLIBC)?.parse::<u32>().ok();
    minor(name).zip(minor(needed)).is_some_and(|(own, needed)| own > needed)
}

/// Whether the job requires something of a worker's software.
pub fn is_needed(needs: &Needs) -> bool {
    let mut names = needs.named().iter().map(|(name, _)| name.as_str());
    needs.implied() != ImpliedNeeds::default()
        || names.any(|name| is_platform(name) || [GLIBC, PYTHON_PREFIX].iter().any(|start| name.starts_with(start)))
}

/// Describes how a worker's software differs from what a job needs, such as `Python 3.11 instead of 3.13`. `None` if
/// nothing is missing.
pub fn mismatch(resources: Option<&WorkerResources>, needs: &Needs) -> Option<String> {
    let Some(resources) = resources else { return is_needed(needs).then(|| "not reported any software".to_owned()) };
    let names = || resources.named.all().iter().map(|(name, _)| name.as_str());
    let has = |needed: &str| names().any(|name| name == needed || is_later_glibc(name, needed));
    let lacking = || needs.named().iter().map(|(name, _)| name.as_str()).filter(|name| !has(name));
    let other_version = |start: &str, software: &str, major: u32, more: &str| {
        let needed = lacking().find_map(|name| name.strip_prefix(start))?;
        let own = Vec::from_iter(names().filter_map(|name| Some(format!("{major}.{}", name.strip_prefix(start)?))));
        if own.is_empty() {
            return Some(format!("no {software} {major}.{needed}{more}"));
        }
        Some(format!("{software} {} instead of {major}.{needed}{more}", own.join(" and ")))
    };
    if let Some((own, needed)) = names().find(|name| is_platform(name)).zip(lacking().find(|name| is_platform(name))) {
        return Some(format!("the platform {own} instead of {needed}"));
    }
    match needs.implied().unmet_by(resources) {
        Some(UnmetNeed::Shell) => Some("no built-in `shell` service".to_owned()),
        Some(UnmetNeed::Conda) => Some("no way to install environments, which needs Linux or macOS".to_owned()),
        Some(UnmetNeed::OwnPath) => {
            Some(format!("no way to show the project at its own path, which the job names; {OWN_PATH_REMEDY}"))
        }
        Some(UnmetNeed::Checkpoints) => Some("no support for checkpoints".to_owned()),
        None => other_version(PYTHON_PREFIX, "Python", 3, "").or_else(|| other_version(GLIBC, "glibc", 2, " or later")),
    }
}

/// The version that `python3` runs on a worker, such as `3.11`. `None` if it reports none.
pub fn default_python(resources: &WorkerResources, is_sandboxed: bool) -> Option<String> {
    let shell = resources.shell.as_ref()?;
    let guest_version = if is_sandboxed { shell.guest_python.as_ref() } else { None };
    guest_version.or(shell.python.as_ref()).cloned()
}

/// Like [`default_python`], for a guest job that comes from a circle that the worker does not trust.
pub fn default_python_for_circles(resources: &WorkerResources) -> Option<String> {
    resources.shell.as_ref()?.circle_python.clone().or_else(|| default_python(resources, true))
}

/// Whether a command or its setup runs the Python on the worker's `PATH`. Script files are not inspected.
pub fn runs_default_python(params: &Json) -> bool {
    if !params.as_str().contains("py") || may_be_resident(params) {
        return false;
    }
    let spec = CommandSpec::parse(params);
    let runs_python = |texts: &[String]| shell::runs_python_on_path(texts.iter().map(String::as_str));
    let setup_command = spec.setup.as_ref().map_or(&[][..], |setup| &setup.command);
    let has_own = spec.specifies_conda() || spec.python.is_some();
    !has_own && [&spec.command, spec.line.as_slice(), setup_command].into_iter().any(runs_python)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_most_basic_difference_of_a_worker_is_named() {
        let conda = "linux-x86_64 glibc-2-28";
        for (has, needs, expected) in [
            ("linux-x86_64 glibc-2-100", conda, None),
            ("linux-x86_64 glibc-2-9", conda, Some("glibc 2.9 instead of 2.28 or later")),
            ("linux-x86_64", conda, Some("no glibc 2.28 or later")),
            ("macos-aarch64", conda, Some("the platform macos-aarch64 instead of linux-x86_64")),
            ("python3-14", "python3-14t", Some("Python 3.14 instead of 3.14t")),
            ("python3-14", "python3-14 gpu", None),
        ] {
            let mut resources = WorkerResources::default();
            has.split(' ').for_each(|name| resources.named.add(name).unwrap());
            let needs = Needs::default().with_named(needs.split(' ')).unwrap();
            assert_eq!(mismatch(Some(&resources), &needs).as_deref(), expected, "{has}");
        }
    }

    #[test]
    fn what_a_command_implies_is_named_if_a_worker_lacks_it() {
        let lacked = |shell, params| {
            let needs = Needs::for_job(&mutirao_wire::Submit::to("shell.run", &params).unwrap(), None);
            mismatch(Some(&WorkerResources { shell, ..WorkerResources::default() }), &needs).unwrap_or_default()
        };
        let shell = || Some(mutirao_wire::software::ShellFeatures::default());
        assert_eq!(lacked(None, json!({"setup": {}})), "no built-in `shell` service");
        assert_eq!(lacked(shell(), json!({"setup": {}})), "");
        assert!(lacked(shell(), json!({"conda": {}})).starts_with("no way to install environments"));
        assert!(lacked(shell(), json!({"project": {"needs_own_path": true}})).ends_with(OWN_PATH_REMEDY));
    }

    #[test]
    fn a_command_that_chooses_its_python_does_not_run_the_usual_one() {
        let runs = |line: &str| runs_default_python(&Json::of(&json!({"command": ["sh", "-c", line]})));
        assert_eq!(["python3 a.py", "cd a;python -V", "./fit.py 1"].map(runs), [true; 3]);
        assert_eq!(["env/bin/python ./a.py", "python3.12 a.py", "uv run python a.py", "wc a.py"].map(runs), [false; 4]);
        assert!(!runs_default_python(&Json::of(&json!({"line": "python3", "conda": {}}))));
    }
}
