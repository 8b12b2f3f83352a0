//! Observes a resident process, and hands it the reports. Only the process knows which job a use belongs to: whatever it
//! has read may count for its later jobs, and what it does between them counts for none. The last report before an
//! answer is that of the job alone.

use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

use mutirao_os::fingerprints::directory_id;
use mutirao_wire::observation::Observation;
use serde_json::json;

use super::{ResidentJob, ResidentProcess};
use crate::Failure;
use crate::shell::PreparedCommand;
use crate::shell::observed::{obstruction, use_users_paths};

impl ResidentJob<'_> {
    /// Makes a new process with this scratch directory run under the observer, if its jobs need that.
    pub(super) fn observe(&self, prepared: &mut PreparedCommand, scratch: &Path) {
        if self.spec.plain
            || !(self.spec.observes() || self.is_sandboxed || self.lacks_directory())
            || !prepared.is_observable()
        {
            return;
        }
        // The root is observed even if it is among the system's directories.
        let private = if self.resident.has_outputs { self.visible_dir(scratch) } else { None };
        let root = private.or_else(|| Path::new(self.spec.caller_dir.as_ref()?).canonicalize().ok());
        prepared.observer = prepared.observer_spec(None, self.context);
        if let Some(observer) = &mut prepared.observer {
            observer.root = root.filter(|root| root.to_str().is_some());
        }
    }

    /// Guards a new process whose job follows a lost attempt in its caller's directory.
    pub(super) fn guard(&self, prepared: &mut PreparedCommand) -> Result<(), Failure> {
        prepared.command.envs(self.spec.lost_attempt.map(|_| ("RESIDENT_FOLLOWS_LOSS", "1")));
        prepared.guard(self.spec, self.context)
    }

    /// Whether the job would run in a substitute or a copy of its caller's directory.
    fn lacks_directory(&self) -> bool {
        let (Some(callers), Some(dir)) = (self.resident.caller_id, &self.spec.caller_dir) else { return false };
        directory_id(dir.as_ref()).and_then(|own| own.is_same(callers)) != Some(true)
    }
}

impl ResidentProcess {
    /// Whether the observer would kill the process for repeating an edit. Such a process must serve no other job.
    pub(super) fn is_guarded(&self) -> bool {
        self.prepared.observer.as_ref().is_some_and(|observer| observer.guards_since.is_some())
    }

    /// Answers the frame `U` with what the process has used since the last one, and returns that.
    pub(super) fn send_uses(&mut self, job: &ResidentJob<'_>) -> io::Result<Option<Observation>> {
        // A tree that does not answer has ended.
        let taken = self.prepared.observer.as_ref().map(|_| self.tree.take_observation(None));
        let findings = taken.transpose().map_err(|_| ErrorKind::UnexpectedEof)?;
        let answer = findings.as_ref().zip(self.prepared.observer.as_ref()).map(|(findings, observer)| {
            let mut observation = findings.observation.clone();
            if job.has_places() {
                use_users_paths(&mut observation, job.context);
            }
            self.prepared.add_checksums(&mut observation);
            let Observation { inside, outside, is_incomplete, surroundings } = observation;
            json!({
                "ROOT": observer.root, "INSIDE": inside, "OUTSIDE": outside, "INCOMPLETE": is_incomplete,
                "SURROUNDINGS": surroundings, "OBSTACLE": obstruction(findings),
            })
        });
        if let Some(failure) = findings.as_ref().and_then(|it| self.prepared.guard_failure(it, job.context)) {
            self.interruption = Some(failure);
            self.tree.stop(Duration::ZERO);
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let line = format!("{}\n", answer.unwrap_or_default());
        self.requests.as_mut().ok_or(ErrorKind::BrokenPipe)?.write_all(line.as_bytes())?;
        Ok(findings.map(|findings| findings.observation))
    }
}
