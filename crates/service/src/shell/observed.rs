//! Decides what the observer of a command watches, and turns its findings into the job's report.

use std::path::{Path, PathBuf};

use mutirao_os::locked;
use mutirao_process::observer::{self, ObserverFindings, ObserverSpec, Obstacle};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::observation::{Observation, PathUse, Version, escape_path, unescape_path};
use mutirao_wire::quote;
use serde_json::Value;

use super::{JobPlaces, PreparedCommand, ProjectLayout, conda, datasets, project};
use crate::{Context, Failure};

impl PreparedCommand {
    /// Whether this worker can observe the command.
    pub(super) fn is_observable(&self) -> bool {
        self.sandbox().is_some() || observer::unavailable_reason().is_none()
    }

    /// Makes the command run under the observer, if this worker can do that and the client wants it, or if the command
    /// may lack files that its client takes for granted.
    pub(super) fn observe(&mut self, layout: Option<&ProjectLayout<'_>>, spec: &CommandSpec, context: &Context) {
        let may_lack_files = self.may_be_in_copy || self.sandbox().is_some() && spec.terminal.is_some();
        if (spec.observes() || may_lack_files && !spec.plain) && self.is_observable() {
            self.observer = self.observer_spec(layout, context);
            self.is_reported = self.observer.is_some();
            self.reports_only_misses = !spec.observes();
        }
        // A command that works in its sandbox's home directory misses the user's settings there.
        if let (Some(observer), true, None) = (&mut self.observer, self.reports_only_misses, context.files()) {
            observer.root = None;
            observer.surroundings.root = None;
        }
    }

    /// What an observer of the command would watch. `None` if a path cannot be sent to the watchdog.
    pub(super) fn observer_spec(&self, layout: Option<&ProjectLayout<'_>>, context: &Context) -> Option<ObserverSpec> {
        let root = match (layout, context.files()) {
            (Some(layout), _) => Some(layout.root().to_owned()),
            (None, Some(files)) => Some(files.dir.canonicalize().ok()?),
            (None, None) => {
                self.sandbox().map(|it| it.home.clone()).filter(|home| self.command.get_current_dir() == Some(home))
            }
        };
        let software = conda::installed(context).map(|installed| installed.dir.clone());
        let stubs = self.stubs.iter().flat_map(|stubs| stubs.dirs()).map(Path::to_owned);
        let scratch = self.scratch.iter().map(|dir| dir.path().to_owned());
        let own = software.into_iter().chain(stubs).chain(scratch);
        let ignored = Vec::from_iter(own.filter_map(|dir| dir.canonicalize().ok()));
        let is_text = root.iter().chain(&ignored).all(|path: &PathBuf| path.to_str().is_some());
        let surroundings = self.surroundings(root.as_deref());
        is_text.then_some(ObserverSpec { root, ignored, guards_since: None, surroundings })
    }
}

/// Why the command has not done what it would have done without the observer, if that is so.
pub(super) fn obstruction(findings: &ObserverFindings) -> Option<String> {
    let why = match findings.obstacle.as_ref()? {
        Obstacle::Tracing(program) => format!("{} needs ptrace, as debuggers and LeakSanitizer do", quote(program, 32)),
        Obstacle::Privileges(program) => format!("{} needs the privileges of a setuid program", quote(program, 32)),
    };
    Some(format!("{why}, which does not work while the job's files are observed; add --plain"))
}

/// Reduces a report to the outside paths that the command has looked for in vain, and to the files that it has read or
/// changed in a directory that may be a `copy`. Other jobs change the listings there.
pub(super) fn keep_misses(observation: &mut Observation, copy: Option<&Path>) {
    observation.inside.clear();
    observation.outside.retain(|path, used| {
        let is_in_copy = copy.is_some_and(|dir| unescape_path(path).starts_with(dir));
        let is_file = matches!(used.after.as_ref().unwrap_or(&used.before), Version::Stamp(..));
        used.is_missed() && !used.is_output() || is_in_copy && is_file
    });
    observation.is_incomplete = true;
}

/// Records the input file that is the command's standard input as read.
pub(super) fn add_input(observation: &mut Observation, file: Option<&Path>, context: &Context) {
    if let Some((file, files)) = file.zip(context.files())
        && let Ok(name) = file.strip_prefix(&files.dir)
    {
        // Only its kind matters, because the version of an input is replaced with its content.
        let unopened = || PathUse { before: Version::Stamp(0, 0, 0), ..PathUse::default() };
        observation.inside.entry(escape_path(name)).or_insert_with(unopened).read = true;
    }
}

/// Adds a command's report to the result in its outcome.
pub(super) fn report(
    mut observation: Observation,
    prepared: Option<&PreparedCommand>,
    outcome: &mut Result<Value, Failure>,
    context: &Context,
) {
    prepared.iter().flat_map(|it| &it.setup_uses).for_each(|uses| uses.add_to(&mut observation));
    if let Some(place) = use_users_paths(&mut observation, context) {
        let failure = project::places::unshown(&place, context);
        *outcome = Err(datasets::override_outcome(std::mem::replace(outcome, Ok(Value::Null)), failure));
    }
    if let Ok(result) | Err(Failure { result: Some(result), .. }) = outcome {
        prepared.iter().for_each(|prepared| prepared.add_checksums(&mut observation));
        crate::observation::submit(observation, result, context.0.workspace.as_deref());
    }
}

/// Makes a report name the user's paths. Returns a place that the command has needed, and this worker cannot show.
pub(super) fn use_users_paths(observation: &mut Observation, context: &Context) -> Option<PathBuf> {
    let places = locked(&context.0.workspace.as_ref()?.places).upgrade();
    remove_own_paths(observation, places.as_deref(), context);
    places?.translate(observation)
}

/// Removes the outside paths that are the worker's own: its setups, its datasets, and the way to the job's directory.
fn remove_own_paths(observation: &mut Observation, places: Option<&JobPlaces>, context: &Context) {
    if observation.outside.is_empty() {
        return;
    }
    let Some(workspace) = &context.0.workspace else { return };
    let Some(Ok(runs)) = workspace.root.parent().map(Path::canonicalize) else { return };
    let run = runs.join(workspace.root.file_name().unwrap_or_default());
    let output = context.files().map(|files| run.join(files.output.file_name().unwrap_or_default()));
    let [runs_text, run_text] = [&runs, &run].map(|dir| escape_path(&dir.join("")));
    let output_text = output.as_deref().map(escape_path);
    let is_own = |path: &str, used: &PathUse| {
        if path.starts_with(&run_text) {
            return output_text.as_deref() == Some(path);
        }
        match path.strip_prefix(&runs_text).and_then(|rest| rest.split_once('/')) {
            // What the job misses or makes beside its directory stands for a path beside the user's.
            Some((top, _)) => {
                ["files", "setups", "datasets"].contains(&top)
                    || top.starts_with("resident-")
                    || top.starts_with("room-")
            }
            None => used.names.is_none() && run_text.strip_prefix(path).is_some_and(|rest| rest.starts_with('/')),
        }
    };
    let is_in_home = |path: &str| places.is_some_and(|it| it.kept().any(|dir| unescape_path(path).starts_with(dir)));
    observation.outside.retain(|path, used| !is_own(path, used) || is_in_home(path));
}
