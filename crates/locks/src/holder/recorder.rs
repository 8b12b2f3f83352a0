//! Publishes a schedule's status records in order, on a background thread so that no run is delayed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};
use mutirao_cli_support::credentials;
use mutirao_client::Client;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_os::PROGRAM;
use mutirao_wire::Address;
use mutirao_wire::time::Time;
use serde::Serialize;

use super::alarm::now;
use super::runner::print_message;
use super::{CommandEnd, ProcessExit};
use crate::record::{RUN_PREFIX, RunRecord, SCHEDULE_PREFIX, ScheduleRecord};

/// Time limit for a request to one master, and for publishing the remaining records when the process exits.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before retrying after all masters have failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A record that is waiting to be published, with the masters to try.
struct PendingRecord {
    key: String,
    value: String,
    nodes: Vec<Address>,
    /// When to stop trying to publish the record. A later write could overwrite the record of the lease's next holder.
    until: Instant,
}

/// Keeps the published records of one schedule up to date.
pub(super) struct ScheduleRecorder {
    name: String,
    ttl: Duration,
    schedule: ScheduleRecord,
    /// The run that has not ended, and when it started.
    run: Option<(RunRecord, Time)>,
    writes: Sender<PendingRecord>,
    /// Disconnected when the thread has ended.
    done: Receiver<()>,
}

impl ScheduleRecorder {
    /// Starts the thread for the lease `name`. `schedule` is the text to show.
    pub(super) fn start(name: &str, ttl: Duration, schedule: String) -> io::Result<ScheduleRecorder> {
        let (writes, queue) = unbounded();
        let (alive, done) = bounded(0);
        let own = (format!("{SCHEDULE_PREFIX}{name}"), schedule.clone());
        thread::Builder::new().name("records".to_owned()).spawn(move || {
            publish_all(&queue, own);
            drop(alive);
        })?;
        let schedule = ScheduleRecord { schedule, fence: 0, next_run: 0 };
        Ok(ScheduleRecorder { name: name.to_owned(), ttl, schedule, run: None, writes, done })
    }

    /// Records the next run, if it has changed. `nodes` lists the masters to try, in order.
    pub(super) fn record_next_run(&mut self, fence: u64, next_run: u64, nodes: Vec<Address>) {
        if (self.schedule.fence, self.schedule.next_run) != (fence, next_run) {
            self.schedule.fence = fence;
            self.schedule.next_run = next_run;
            self.write(SCHEDULE_PREFIX, &self.schedule, nodes);
        }
    }

    /// Records the start of a run.
    pub(super) fn record_start(&mut self, tick: u64, fence: u64, holder: String, nodes: Vec<Address>) {
        let now = now();
        let fence = Some(fence);
        let holder = Some(holder);
        let run = RunRecord { tick, fence, holder, started: Some(now.unix.as_secs()), ..RunRecord::default() };
        self.write(RUN_PREFIX, &run, nodes);
        self.run = Some((run, now.at));
    }

    /// Records the result of the run.
    pub(super) fn record_end(&mut self, end: &CommandEnd, nodes: Vec<Address>) {
        let Some((run, started)) = self.run.take() else { return };
        let (exit, result) = match end {
            CommandEnd::Exited(ProcessExit::Code(0)) => (Some(0), "ok".to_owned()),
            CommandEnd::Exited(how) => (Some(how.code()), how.to_string()),
            CommandEnd::Stopped => (None, "stopped: lease lost".to_owned()),
            CommandEnd::WatchdogLost => (None, "stopped: guard died".to_owned()),
            CommandEnd::NotStarted(why) => (None, format!("not started: {why}")),
        };
        let duration_ms = now().at.since(started).as_millis().try_into().ok();
        self.write(RUN_PREFIX, &RunRecord { duration_ms, exit, result: Some(result), ..run }, nodes);
    }

    /// Waits briefly for the records that are not published yet.
    pub(super) fn finish(self) {
        drop(self.writes);
        let _ = self.done.recv_timeout(PUBLISH_TIMEOUT);
    }

    fn write(&self, prefix: &str, record: &impl Serialize, nodes: Vec<Address>) {
        let value = serde_json::to_string(record).expect("a record has only texts and numbers");
        let key = format!("{prefix}{}", self.name);
        let _ = self.writes.send(PendingRecord { key, value, nodes, until: Instant::now() + self.ttl });
    }
}

/// Publishes the latest value of each key until the queue is closed. `own` is the key and text of this process's
/// schedule.
fn publish_all(queue: &Receiver<PendingRecord>, own: (String, String)) {
    let mut pending = BTreeMap::new();
    let mut own = Some(own);
    let mut is_open = true;
    let mut has_warned = false;
    while is_open {
        let first = if pending.is_empty() { queue.recv().map_err(Into::into) } else { queue.recv_timeout(RETRY_DELAY) };
        is_open = !matches!(first, Err(RecvTimeoutError::Disconnected));
        pending.extend(first.into_iter().chain(queue.try_iter()).map(|write| (write.key.clone(), write)));
        pending.retain(|_, write| {
            let mut error = "timed out".to_owned();
            for node in write.nodes.iter().take_while(|_| Instant::now() < write.until) {
                match publish(node, write, &mut own) {
                    Ok(()) => return false,
                    Err(failure) => error = failure.to_string(),
                }
            }
            let retries = Instant::now() + RETRY_DELAY * 2 < write.until;
            if !retries && !std::mem::replace(&mut has_warned, true) {
                print_message(&format!(
                    "warning: `{PROGRAM} schedule ls` may not show this schedule correctly: {error}"
                ));
            }
            retries
        });
    }
}

/// Publishes a record through `node`. On the first call, it also tells the user if the previous holder's schedule
/// differed from `own` (this process's key and schedule text), and then clears `own`.
fn publish(node: &Address, write: &PendingRecord, own: &mut Option<(String, String)>) -> Result<(), AskError> {
    let mut client = Client::from_connection(
        Connection::new(node.clone(), PUBLISH_TIMEOUT).with_credentials(credentials::current()),
    );
    if let Some((key, schedule)) = own {
        let before = client.read(key)?.and_then(|value| serde_json::from_slice::<ScheduleRecord>(&value).ok());
        if let Some(before) = before.filter(|before| before.schedule != *schedule) {
            print_message(&format!("the schedule is now `{schedule}`; the previous holder had `{}`", before.schedule));
        }
        *own = None;
    }
    client.publish(&write.key, &write.value).map(drop)
}
