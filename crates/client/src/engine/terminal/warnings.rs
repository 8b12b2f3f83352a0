//! Tells the user how the environment of finished jobs differed from the terminal. Each difference is reported once.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Mutex, PoisonError};

use mutirao_wire::terminal::{DIFFERENCES, SEND_DIRECTORY, SHARED_SLURM_ID, TerminalDifferences};
use mutirao_wire::text::one_line;
use mutirao_wire::{JobStatus, JobView, Json, ServerId};

use crate::connection::Connection;
use crate::engine::checkpoints::result_field;
use crate::engine::{EngineEvent, EventHandler};
use crate::question::list_workers;

/// The credentials that jobs of this process did not get, until a failure has named them.
static WITHHELD: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Makes the next failed job name these credentials.
pub(crate) fn remember_withheld(names: Vec<String>) {
    WITHHELD.lock().unwrap_or_else(PoisonError::into_inner).extend(names);
}

fn withheld_note() -> Option<String> {
    let names = Vec::from_iter(std::mem::take(&mut *WITHHELD.lock().unwrap_or_else(PoisonError::into_inner)));
    let first = names.first()?;
    let all = names.join(", $");
    Some(format!(
        "note: the job did not get the credentials ${all}; if it needs one, add --env {first}, or --inherit-env"
    ))
}

/// The warnings of one run.
#[derive(Default)]
pub struct TerminalWarnings {
    /// The warnings already shown. Each has the id of the worker if it is specific to one.
    reported: HashSet<(Option<ServerId>, String)>,
    has_named_withheld: bool,
}

impl TerminalWarnings {
    /// Shows this job's differences that were not reported yet. `master` is asked only for the worker's name.
    pub fn report(&mut self, job: &JobView, master: &Connection, show: EventHandler) {
        if matches!(job.status, JobStatus::Nok | JobStatus::Buried)
            && !self.has_named_withheld
            && let Some(note) = withheld_note()
        {
            self.has_named_withheld = true;
            show(EngineEvent::Explanation(&one_line(&note)));
        }
        let Some(found) =
            job.result.as_ref().and_then(|result| result_field::<TerminalDifferences>(result, DIFFERENCES))
        else {
            return;
        };
        let mut new = describe_differences(&found);
        new.retain(|text| self.reported.insert((None, text.clone())));
        // The jobs of a run find different cards taken, and one remark of each kind is enough.
        for (kind, clause) in gpu_clauses(&found) {
            new.extend(self.reported.insert((None, kind.to_owned())).then_some(clause));
        }
        let copy = format!(
            "has only a copy of this directory, so the files that jobs write stay on that machine; {SEND_DIRECTORY}"
        );
        if found.is_copy && self.reported.insert((job.worker.clone(), copy.clone())) {
            new.push(copy);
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

/// What a job without a GPU had to do with its worker's GPUs, as sentences.
pub fn gpu_remarks(result: &Json) -> Vec<String> {
    let found = result_field(result, DIFFERENCES).unwrap_or_default();
    gpu_clauses(&found).map(|(_, clause)| one_line(&format!("the worker {clause}"))).collect()
}

/// The kind of each remark about GPUs, and a clause that follows "worker NAME".
fn gpu_clauses(found: &TerminalDifferences) -> impl Iterator<Item = (&'static str, String)> {
    let named = |ids: &[String]| (!ids.is_empty()).then(|| format!("GPU {}", ids.join(", ")));
    let hidden = named(&found.hidden_gpus).map(|gpus| {
        (
            "hidden",
            format!("has hidden {gpus} from the job, because of other jobs there; if it needs a GPU, add --needs gpu"),
        )
    });
    let used = named(&found.used_gpus).map(|gpus| {
        ("used", format!("has seen the job use {gpus} without asking, so others may get that too; add --needs gpu"))
    });
    hidden.into_iter().chain(used)
}

/// Describes the environment differences, each as a clause that follows "worker NAME".
fn describe_differences(found: &TerminalDifferences) -> Vec<String> {
    let mut clauses = Vec::new();
    clauses.extend(found.versions.iter().map(|name| {
        format!("has run its own `{name}`, which differs from your terminal's; send yours with --project or --software")
    }));
    clauses.extend(found.locales.iter().map(|name| {
        format!(
            "does not have the locale or time zone {name}, so its results may differ; install it there, or add --env \
             LC_ALL=C.UTF-8 --env TZ=UTC"
        )
    }));
    clauses.extend(found.may_be_stale.then(|| {
        format!(
            "has this project on NFS, and has refreshed only {} of its files. For the others, jobs and your next \
             command may miss the changes of the last minute; move data out of the project, or add --project",
            mutirao_os::MAX_REFRESHED
        )
    }));
    clauses.extend(found.shares_slurm_id.then(|| SHARED_SLURM_ID.to_owned()));
    clauses
}
