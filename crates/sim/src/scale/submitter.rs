//! A client that submits each job of a workload at its time, without waiting for answers.

use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::time::{Time, micros};
use serde_json::json;

use super::{BEGIN, Job};
use crate::actor::Actor;
use crate::context::{Check, Context};
use crate::network::{Arrival, Conn, Host};

/// It connects to all masters this long before the first job.
pub(super) const DIALS_EARLIER: Duration = Duration::from_millis(100);

pub(crate) struct Submitter {
    host: Host,
    jobs: Arc<[Job]>,
    /// How many of them are sent.
    sent: usize,
    /// The connection to each master.
    conns: Vec<Conn>,
}

impl Submitter {
    /// `jobs` are in the order in which they come.
    pub(crate) fn new(host: Host, jobs: Arc<[Job]>) -> Submitter {
        Submitter { host, jobs, sent: 0, conns: Vec::new() }
    }
}

impl Actor for Submitter {
    fn deadline(&self) -> Option<Time> {
        match self.conns.is_empty() {
            true => Some(BEGIN - DIALS_EARLIER),
            false => Some(BEGIN + self.jobs.get(self.sent)?.comes),
        }
    }

    fn tick(&mut self, context: &mut Context) -> Check {
        if self.deadline().is_none_or(|due| context.now < due) {
            return Ok(());
        }
        if self.conns.is_empty() {
            self.conns = (0..context.plan.masters).map(|to| context.call(self.host, to, DIALS_EARLIER)).collect();
            return Ok(());
        }
        let mut lines: SortedMap<Host, String> = SortedMap::new();
        while let Some(job) = self.jobs.get(self.sent).filter(|job| BEGIN + job.comes <= context.now) {
            let line = json!({ "TASK": "SUBMIT", "SERVICE": "work", "PARAMS": { "MICROS": micros(job.takes) } });
            lines.entry(job.master).or_default().push_str(&format!("{line}\n"));
            self.sent += 1;
        }
        lines.into_iter().try_for_each(|(master, text)| context.send(self.host, self.conns[master], text.into_bytes()))
    }

    fn arrival(&mut self, arrival: Arrival, _: &mut Context) -> Check {
        match arrival {
            Arrival::Refused { reason, .. } => Err(format!("a master cannot be reached: {reason}")),
            _ => Ok(()),
        }
    }

    fn calm(&mut self, _: &mut Context) {}
}
