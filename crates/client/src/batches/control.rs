//! Pauses, resumes and throttles a batch, and changes the priority and time limit of its jobs.

use mutirao_wire::batch::BatchChange;
use mutirao_wire::batch_control::{ControlChange, Throttle};
use mutirao_wire::{BatchName, Body, ErrorCode};

use super::BatchSummary;
use crate::ask::AskError;

impl BatchSummary {
    /// The batch's pause or limit.
    pub(crate) fn throttle(&self) -> Throttle {
        self.merged().pop().map(|(view, _)| view.throttle).unwrap_or_default()
    }

    /// Applies a change on every master that knows the batch. Returns a warning for each kind of job that could not
    /// follow it.
    pub fn control(&self, name: &BatchName, change: ControlChange) -> Result<Vec<String>, AskError> {
        let request = Body::BatchChange(Box::new(BatchChange::Set { name: name.clone(), change }));
        let masters = Vec::from_iter(self.answers.iter().filter(|it| !it.batches.is_empty()));
        if masters.is_empty() {
            let detail = format!("nothing was changed: no master knows batch `{name}`");
            return Err(self.refusal(ErrorCode::NotFound, detail));
        }
        let mut not_raised = 0;
        let mut unchanged = 0;
        for master in masters {
            let mut answer = self.ask(&master.address, &request)?;
            while answer.more {
                answer = self.ask(&master.address, &request)?;
            }
            not_raised += answer.not_raised;
            unchanged = answer.unchanged.max(unchanged);
        }
        let mut warnings = Vec::new();
        if not_raised > 0 {
            warnings.push(format!(
                "{not_raised} of the running jobs cannot get the new time limit now, because their worker or lender is \
                 disconnected. The master enforces a shorter limit; with a longer one, they start \
                 again if they reach the old limit"
            ));
        }
        if unchanged > 0 {
            warnings.push(format!(
                "{unchanged} of the jobs keep their priority and time limit, because they still wait for their \
                 --delay, or have two copies and were retried"
            ));
        }
        if !self.unavailable_parts(self.all_views()).is_empty() {
            warnings.push(format!(
                "a master with jobs of batch `{name}` does not answer; repeat this command when it is back"
            ));
        }
        Ok(warnings)
    }
}
