//! The names that say which software a worker can run, and the words for what it lacks.

use super::command::{CommandSpec, may_be_resident};
use super::conda::GLIBC;
use super::needs::{INTERNAL, Stock};
use super::setup::PYTHON;
use crate::declaration::declare::{Sparse, Value, declare};
use crate::{Json, Needs, shell};

/// Begins the name for the minor version that a command gets as `python3`, such as `mutirao-runs-python3-11`.
pub const RUNS_PYTHON: &str = "mutirao-runs-python3-";

/// The same for a confined guest, if that gets another version.
pub const GUESTS_PYTHON: &str = "mutirao-guests-python3-";

/// The same for a member of a circle that the worker does not trust, if that gets another version than other guests.
pub const CIRCLES_PYTHON: &str = "mutirao-circles-python3-";

/// Why a worker or a master cannot run jobs with a feature that it does not know.
pub const TOO_OLD: &str = "too old a release of mutirao";

declare! {
    /// Further keys of the answer to `WHY`, for a command in a batch, or a job that depends on its worker's software.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Advice {
        /// `NOTES`: who cannot help with such jobs, and why. A note keeps its words while it is true.
        pub notes: Vec<String> = "NOTES" as Sparse,
        /// `INSTALLING`: a sentence, if such jobs wait for an installation. It changes every half minute.
        pub installing: Option<String> = "INSTALLING",
        /// `ASK_AGAIN`: always true, because both may change while such jobs run.
        pub ask_again: bool = "ASK_AGAIN" as Sparse,
    }
}

impl Advice {
    /// Takes these keys from the line of an answer.
    pub fn in_line(line: &str) -> Advice {
        Advice::read_json(line).unwrap_or_default()
    }
}

/// Whether a name is such as `linux-x86_64`.
pub fn is_platform(name: &str) -> bool {
    ["linux-", "macos-", "windows-"].iter().any(|start| name.starts_with(start))
}

/// Whether a worker's name is that of a later C library than the `needed` one.
pub fn is_later_glibc(name: &str, needed: &str) -> bool {
    let minor = |name: &str| name.strip_prefix(GLIBC)?.parse::<u32>().ok();
    minor(name).zip(minor(needed)).is_some_and(|(own, needed)| own > needed)
}

/// Whether a job needs a name that workers get from their software.
pub fn is_needed(needs: &Needs) -> bool {
    let mut names = needs.named().iter().map(|(name, _)| name.as_str());
    names.any(|name| is_platform(name) || [GLIBC, PYTHON, INTERNAL].iter().any(|start| name.starts_with(start)))
}

/// What a worker has in place of the software that a job needs, such as `Python 3.11 instead of 3.13`. `None` if it lacks
/// none.
pub fn misfit(stock: Option<&Stock>, needs: &Needs) -> Option<String> {
    let Some(stock) = stock else { return is_needed(needs).then(|| TOO_OLD.to_owned()) };
    let names = || stock.named.all().iter().map(|(name, _)| name.as_str());
    let has = |needed: &str| match needed {
        super::checkpoint::NEED => stock.checkpoints,
        _ => names().any(|name| name == needed || is_later_glibc(name, needed)),
    };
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
    // An earlier release does not tell its C library.
    if lacking().any(|name| name.starts_with(INTERNAL)) {
        return Some(TOO_OLD.to_owned());
    }
    other_version(PYTHON, "Python", 3, "").or_else(|| other_version(GLIBC, "glibc", 2, " or later"))
}

/// The version that a command gets as `python3` on a worker, such as `3.11`. An earlier release does not tell it.
pub fn usual_python(stock: &Stock, is_confined: bool) -> Option<String> {
    let minor = |start: &str| stock.named.all().iter().find_map(|(name, _)| name.as_str().strip_prefix(start));
    let of_guests = if is_confined { minor(GUESTS_PYTHON) } else { None };
    Some(format!("3.{}", of_guests.or_else(|| minor(RUNS_PYTHON))?))
}

/// Like [`usual_python`], for a member of a circle that the worker does not trust.
pub fn python_of_circles(stock: &Stock) -> Option<String> {
    let minor = stock.named.all().iter().find_map(|(name, _)| name.as_str().strip_prefix(CIRCLES_PYTHON));
    minor.map(|minor| format!("3.{minor}")).or_else(|| usual_python(stock, true))
}

/// Whether a command or its setup names the Python on the worker's `PATH`. Scripts are not read.
pub fn runs_usual_python(params: &Json) -> bool {
    if !params.as_str().contains("py") || may_be_resident(params) {
        return false;
    }
    let spec = CommandSpec::parse(params);
    let runs_it = |texts: &[String]| shell::runs_python_on_path(texts.iter().map(String::as_str));
    let of_setup = spec.setup.as_ref().map_or(&[][..], |setup| &setup.command);
    let has_own = spec.states_conda() || spec.python.is_some();
    !has_own && [&spec.command, spec.line.as_slice(), of_setup].into_iter().any(runs_it)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_most_basic_difference_of_a_worker_is_named() {
        let conda = "mutirao-conda linux-x86_64 glibc-2-28";
        for (has, needs, expected) in [
            ("mutirao-conda linux-x86_64 glibc-2-100", conda, None),
            ("mutirao-conda linux-x86_64 glibc-2-9", conda, Some("glibc 2.9 instead of 2.28 or later")),
            ("mutirao-conda linux-x86_64", conda, Some("no glibc 2.28 or later")),
            ("macos-aarch64", conda, Some("the platform macos-aarch64 instead of linux-x86_64")),
            ("linux-x86_64", conda, Some(TOO_OLD)),
            ("python3-14", "python3-14t", Some("Python 3.14 instead of 3.14t")),
            ("python3-14", "python3-14 gpu", None),
        ] {
            let mut stock = Stock::default();
            has.split(' ').for_each(|name| stock.named.add(name).unwrap());
            let needs = Needs::default().with_named(needs.split(' ')).unwrap();
            assert_eq!(misfit(Some(&stock), &needs).as_deref(), expected, "{has}");
        }
    }

    #[test]
    fn a_command_that_chooses_its_python_does_not_run_the_usual_one() {
        let runs = |line: &str| runs_usual_python(&Json::of(&json!({"command": ["sh", "-c", line]})));
        assert_eq!(["python3 a.py", "cd a;python -V", "./fit.py 1"].map(runs), [true; 3]);
        assert_eq!(["env/bin/python ./a.py", "python3.12 a.py", "uv run python a.py", "wc a.py"].map(runs), [false; 4]);
        assert!(!runs_usual_python(&Json::of(&json!({"line": "python3", "conda": {}}))));
    }
}
