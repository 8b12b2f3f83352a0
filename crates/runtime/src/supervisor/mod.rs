//! Sends a master's status reports to the course's supervisor (a monitoring server). A separate thread does this, so
//! that it never delays requests.
//!
//! ```text
//!   loop ── offer ──> [newest report] ──> thread: measure, look up, connect, send, close ──> Input::Reported
//! ```
//!
//! - `delivery`: sends one report, within five seconds.
//! - `tls`: certificate trust and TLS error messages.
//! - `host_stats`: collects the machine's load, memory and disk usage.

mod delivery;
mod host_stats;
mod tls;

use std::path::PathBuf;
use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{Receiver, Sender, bounded};
use delivery::ReportSender;
use host_stats::HostStatsCollector;
use mutirao_core::Input;
use mutirao_wire::{Address, MasterReport, Report, ReportNames, ServerId, encode_named_report};
pub use tls::{Tls, TlsError};
use uuid::Uuid;

use crate::event_loop::mailbox::{LoopMessage, MailboxSender};
use mutirao_os::wall_clock;

/// The monitoring server that receives a master's status reports.
#[derive(Clone, Debug)]
pub struct Supervisor {
    /// The address to connect to.
    pub address: Address,
    /// The trusted certificates for TLS. `None`: plain TCP.
    pub tls: Option<Tls>,
    /// The state directory of the node, whose disk is reported. If there is none, the working directory.
    pub directory: PathBuf,
}

/// Options for supervisors that expect reports in a particular form.
#[derive(Clone, Debug, Default)]
pub struct ReportOptions {
    /// Sends the report as an HTTP POST to this path, without TLS.
    pub path: Option<String>,
    /// The report's `server_uuid`, in place of the master's id.
    pub name: Option<ServerId>,
}

/// The event loop's handle for the reporting thread. It never blocks.
pub(super) struct SupervisorReporter {
    outbox: Sender<TimestampedReport>,
    /// The receiving end of the same channel, used to remove a waiting report when a newer one comes.
    stale: Receiver<TimestampedReport>,
}

/// A report, the display names of the master and its workers, and the Unix time at which the data was collected.
type TimestampedReport = (Box<MasterReport>, ReportNames, Duration);

impl SupervisorReporter {
    /// Starts the thread. When the reporter is dropped, the thread finishes its current report and exits.
    pub(super) fn start(
        supervisor: Supervisor,
        reporting: ReportOptions,
        mailbox: MailboxSender,
    ) -> io::Result<SupervisorReporter> {
        let (outbox, inbox) = bounded::<TimestampedReport>(1);
        let stale = inbox.clone();
        let stack = 512 * 1024;
        thread::Builder::new().name("supervisor".into()).stack_size(stack).spawn(move || {
            let mut computer = HostStatsCollector::new(supervisor.directory);
            let mut sender = ReportSender::new(supervisor.address, supervisor.tls);
            let mut line = Vec::new();
            while let Ok((mut master, mut names, taken)) = inbox.recv() {
                // If a name was configured for reports to the supervisor, it replaces both the master's display name
                // and its id.
                names.master.take_if(|_| reporting.name.is_some());
                master.server_id = reporting.name.clone().unwrap_or(master.server_id);
                let report = Report { master: *master, machine: computer.measure(), taken, message_id: Uuid::new_v4() };
                line.clear();
                encode_named_report(&report, &names, &mut line);
                let outcome = match &reporting.path {
                    Some(path) => sender.post(path, &line),
                    None => sender.deliver(&line),
                };
                if let Err(reason) = &outcome {
                    log::debug!(target: super::LOG, "report {}: {reason}", report.message_id);
                } else {
                    log::debug!(target: super::LOG, "report {}: {} bytes sent", report.message_id, line.len());
                }
                mailbox.send(LoopMessage::Input(Input::Reported(outcome)));
            }
        })?;
        Ok(SupervisorReporter { outbox, stale })
    }

    /// Queues a report. It replaces one that is still waiting.
    pub(super) fn offer(&self, report: Box<MasterReport>, names: ReportNames) {
        // This function is the only producer, so the channel has capacity once the queued report is removed.
        let _ = self.stale.try_recv();
        let _ = self.outbox.try_send((report, names, wall_clock()));
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpListener;
    use std::time::Instant;

    use mio::{Events, Poll, Token};
    use mutirao_wire::{Permille, TasksReport, ThresholdsReport, WorkersReport};

    use super::*;
    use crate::event_loop::mailbox::LoopMailbox;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn report(pending: u64) -> Box<MasterReport> {
        let never = Permille::MAX;
        Box::new(MasterReport {
            server_id: ServerId::new("alpha").unwrap(),
            cpu: Permille::new(5),
            workers: WorkersReport::default(),
            tasks: TasksReport { pending, ..TasksReport::default() },
            thresholds: ThresholdsReport { max_tasks: 100, release_tasks: 60, warn_cpu: never, warn_memory: never },
            neighbours: Vec::new(),
        })
    }

    fn outcome(poll: &mut Poll, mailbox: &LoopMailbox) -> Result<(), String> {
        let mut events = Events::with_capacity(1);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(LoopMessage::Input(Input::Reported(outcome))) = mailbox.take() {
                return outcome;
            }
            assert!(Instant::now() < deadline, "nothing is told of the report");
            poll.poll(&mut events, Some(Duration::from_millis(50))).unwrap();
        }
    }

    #[test]
    fn the_newest_report_replaces_the_one_that_waits() {
        let (outbox, inbox) = bounded(1);
        let reporter = SupervisorReporter { outbox, stale: inbox.clone() };
        for pending in 0..5 {
            reporter.offer(report(pending), ReportNames::default());
        }
        assert_eq!(inbox.try_recv().unwrap().0.tasks.pending, 4);
        assert!(inbox.try_recv().is_err(), "no other waits");
        drop(inbox);
        reporter.offer(report(5), ReportNames::default());
    }

    #[test]
    fn a_report_includes_host_stats_and_then_the_connection_closes() {
        let mut poll = Poll::new().unwrap();
        let mailbox = LoopMailbox::new(poll.registry(), Token(0)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address::of(listener.local_addr().unwrap());
        let supervisor = Supervisor { address, tls: None, directory: ".".into() };
        let reporter = SupervisorReporter::start(supervisor, ReportOptions::default(), mailbox.sender.clone()).unwrap();
        let mut ids = Vec::new();
        for pending in [7, 8] {
            reporter.offer(report(pending), ReportNames::default());
            let (mut stream, _) = listener.accept().unwrap();
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).unwrap();
            drop(stream);
            assert_eq!(outcome(&mut poll, &mailbox), Ok(()));
            let value: serde_json::Value = serde_json::from_str(&text).unwrap();
            assert_eq!(value["performance"]["farm_state"]["tasks"]["tasks_pending"], pending);
            let system = &value["performance"]["system"];
            assert!(system["memory"]["total_mb"].as_u64().unwrap() > 0, "{system}");
            assert!(system["cpu"]["count_logical"].as_u64().unwrap() > 0, "{system}");
            assert_eq!(system["cpu"]["usage_percent"], 0.5);
            ids.push(value["message_id"].as_str().unwrap().to_owned());
        }
        assert_ne!(ids[0], ids[1]);
        drop(listener);
        reporter.offer(report(9), ReportNames::default());
        let reason = outcome(&mut poll, &mailbox).unwrap_err();
        assert!(reason.contains("cannot connect to"), "{reason}");
    }
}
