//! A simulated client that submits each job of a workload at its scheduled time, without waiting for answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mutirao_wire::time::{Time, micros};
use serde_json::json;

use super::{WORKLOAD_START, WorkloadJob};
use crate::actor::SimActor;
use crate::context::{InvariantResult, SimContext};
use crate::network::{HostId, NetworkEvent, SimConnId};

/// The client connects to all masters this long before the first job.
pub(super) const CONNECT_LEAD_TIME: Duration = Duration::from_millis(100);

pub(crate) struct WorkloadSubmitter {
    host: HostId,
    jobs: Arc<[WorkloadJob]>,
    /// The number of jobs sent so far.
    sent: usize,
    /// The connection to each master.
    conns: Vec<SimConnId>,
}

impl WorkloadSubmitter {
    /// Creates the client. `jobs` must be sorted by submission time.
    pub(crate) fn new(host: HostId, jobs: Arc<[WorkloadJob]>) -> WorkloadSubmitter {
        WorkloadSubmitter { host, jobs, sent: 0, conns: Vec::new() }
    }
}

impl SimActor for WorkloadSubmitter {
    fn deadline(&self) -> Option<Time> {
        match self.conns.is_empty() {
            true => Some(WORKLOAD_START - CONNECT_LEAD_TIME),
            false => Some(WORKLOAD_START + self.jobs.get(self.sent)?.submitted_at),
        }
    }

    fn tick(&mut self, context: &mut SimContext) -> InvariantResult {
        if self.deadline().is_none_or(|due| context.now < due) {
            return Ok(());
        }
        if self.conns.is_empty() {
            self.conns =
                (0..context.plan.masters).map(|to| context.connect(self.host, to, CONNECT_LEAD_TIME)).collect();
            return Ok(());
        }
        let mut lines: BTreeMap<HostId, String> = BTreeMap::new();
        while let Some(job) = self.jobs.get(self.sent).filter(|job| WORKLOAD_START + job.submitted_at <= context.now) {
            let mut line = json!({ "TASK": "SUBMIT", "SERVICE": "work", "PARAMS": { "MICROS": micros(job.duration) } });
            if !context.plan.takes_successors.is_empty() {
                line["BATCH"] = json!("sweep");
            }
            lines.entry(job.master).or_default().push_str(&format!("{line}\n"));
            self.sent += 1;
        }
        lines.into_iter().try_for_each(|(master, text)| context.send(self.host, self.conns[master], text.into_bytes()))
    }

    fn on_arrival(&mut self, arrival: NetworkEvent, _: &mut SimContext) -> InvariantResult {
        match arrival {
            NetworkEvent::Refused { reason, .. } => Err(format!("a master cannot be reached: {reason}")),
            _ => Ok(()),
        }
    }
}
