//! Tells the user how the environment of finished jobs differed from the terminal. Each difference is reported once.

use std::collections::HashSet;

use mutirao_conventions::variables::{exported_function_name, is_inherited};
use mutirao_wire::terminal::{
    DIFFERENCES, ENVIRONMENTS, MODULES, SEND_DIRECTORY, SHARED_SLURM_ID, TerminalDifferences,
};
use mutirao_wire::text::one_line;
use mutirao_wire::{JobView, ServerId};

use crate::connection::Connection;
use crate::engine::checkpoints::result_field;
use crate::engine::{EngineEvent, EventHandler};
use crate::question::list_workers;

/// The maximum number of differing files to report. In a stale copy of the directory, every job's input may differ.
const MAX_FILES: usize = 20;

/// The warnings of one run.
#[derive(Default)]
pub struct TerminalWarnings {
    /// The warnings already shown. Each has the id of the worker if it is specific to one.
    reported: HashSet<(Option<ServerId>, String)>,
    files: HashSet<String>,
}

impl TerminalWarnings {
    /// Shows this job's differences that were not reported yet. `master` is asked only for the worker's name.
    pub fn report(&mut self, job: &JobView, master: &Connection, show: EventHandler) {
        let Some(found) =
            job.result.as_ref().and_then(|result| result_field::<TerminalDifferences>(result, DIFFERENCES))
        else {
            return;
        };
        let mut new = describe_differences(&found);
        new.retain(|text| self.reported.insert((None, text.clone())));
        let copy = format!(
            "has only a copy of this directory, so the files that jobs write stay on that machine; {SEND_DIRECTORY}"
        );
        if found.is_copy && self.reported.insert((job.worker.clone(), copy.clone())) {
            new.push(copy);
        }
        let mut files = found.files;
        files.retain(|file| self.files.len() < MAX_FILES && self.files.insert(file.clone()));
        if !files.is_empty() {
            let more = if self.files.len() == MAX_FILES { " and perhaps more" } else { "" };
            new.push(format!("does not have your version of {}{more}; send it with --input", files.join(", ")));
        }
        if new.is_empty() {
            return;
        }
        let (_, workers) = list_workers(&mut master.duplicate()).unwrap_or_default();
        let name = workers.into_iter().find(|it| Some(&it.worker) == job.worker.as_ref()).map(|worker| worker.name);
        let worker = name.map_or_else(|| format!("the worker of job {}", job.job_id), |name| format!("worker {name}"));
        new.iter().for_each(|text| show(EngineEvent::Explanation(&one_line(&format!("warning: {worker} {text}")))));
    }
}

/// Describes the environment differences, each as a clause that follows "worker NAME".
fn describe_differences(found: &TerminalDifferences) -> Vec<String> {
    let advice = |name: &str| {
        let inherit = if is_inherited(name) { "--inherit-env, or " } else { "" };
        format!("add {inherit}--env {name} if others may see the value")
    };
    let mut clauses = Vec::from_iter(found.optional.iter().map(|name| match exported_function_name(name) {
        Some(function) => format!("does not have your shell function `{function}`; add --inherit-env"),
        None => format!("does not have ${name}, which your terminal exports and the command may use; {}", advice(name)),
    }));
    let mut active = Vec::new();
    for name in &found.settings {
        match ENVIRONMENTS.iter().chain(&[(MODULES, "environment modules")]).find(|(known, _)| known == name) {
            Some((_, kind)) => active.push(*kind),
            None if found.optional.contains(name) => {}
            None => clauses.push(format!("does not have your terminal's value of ${name}; {}", advice(name))),
        }
    }
    if active.is_empty() {
        let clause =
            |name| format!("has a different PATH, and does not run your terminal's `{name}`; add --inherit-env");
        clauses.extend(found.programs.iter().map(clause));
    } else {
        let advice = match ENVIRONMENTS.iter().find(|(name, _)| found.settings.iter().any(|it| it == name)) {
            Some((name, _)) => format!("send it with --software \"${name}\", or add --inherit-env"),
            None => "add --inherit-env, or send the packages with --software".to_owned(),
        };
        clauses.push(format!("does not use your active {}; {advice}", active.join(" and ")));
    }
    clauses.extend(found.versions.iter().map(|name| {
        format!("has run its own `{name}`, which differs from your terminal's; send yours with --software or --input")
    }));
    clauses.extend(found.locales.iter().map(|name| {
        format!(
            "does not have the locale or time zone {name}, so its results may differ; install it there, or add --env \
             LC_ALL=C.UTF-8 --env TZ=UTC"
        )
    }));
    clauses.extend(found.shares_slurm_id.then(|| SHARED_SLURM_ID.to_owned()));
    clauses
}
