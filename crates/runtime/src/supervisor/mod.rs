//! Sends the reports of a master to its supervisor, on a separate thread, so that no request waits for them.
//!
//! ```text
//!   loop ── offer ──> [newest report] ──> thread: measure, look up, connect, send, close ──> Input::Reported
//! ```
//!
//! - `delivery`: sends one report, within five seconds.
//! - `tls`: which certificates are trusted, and error messages.
//! - `computer`: measures the computer.

mod computer;
mod delivery;
mod tls;

use std::path::PathBuf;
use std::time::Duration;
use std::{io, thread};

use computer::Computer;
use crossbeam_channel::{Receiver, Sender, bounded};
use delivery::Courier;
use mutirao_state_machine::Input;
use mutirao_wire::{Address, MasterReport, Report, ReportNames, ServerId, encode_named_report};
pub use tls::{Tls, TlsError};
use uuid::Uuid;

use crate::event_loop::mailbox::{Note, Post};
use mutirao_os::wall_clock;

/// The receiver of a master's reports.
#[derive(Clone, Debug)]
pub struct Supervisor {
    /// The address to connect to.
    pub address: Address,
    /// The trusted certificates for TLS. `None`: plain TCP.
    pub tls: Option<Tls>,
    /// The state directory of the node, whose disk is reported. If there is none, the working directory.
    pub directory: PathBuf,
}

/// What some supervisors expect of a report.
#[derive(Clone, Debug, Default)]
pub struct Reporting {
    /// Send it as an HTTP POST to this path, without TLS.
    pub path: Option<String>,
    /// Its `server_uuid`, in place of the master's id.
    pub name: Option<ServerId>,
}

/// The sending end, in the event loop. Never blocks.
pub(super) struct Reporter {
    outbox: Sender<Dated>,
    /// The receiving end of the same channel, used to remove a waiting report when a newer one comes.
    stale: Receiver<Dated>,
}

/// A report, its names, and the time of its figures since 1970.
type Dated = (Box<MasterReport>, ReportNames, Duration);

impl Reporter {
    /// Starts the thread. It ends when this is dropped, after the report that it is sending.
    pub(super) fn start(supervisor: Supervisor, reporting: Reporting, post: Post) -> io::Result<Reporter> {
        let (outbox, inbox) = bounded::<Dated>(1);
        let stale = inbox.clone();
        let stack = 512 * 1024;
        thread::Builder::new().name("supervisor".into()).stack_size(stack).spawn(move || {
            let mut computer = Computer::new(supervisor.directory);
            let mut courier = Courier::new(supervisor.address, supervisor.tls);
            let mut line = Vec::new();
            while let Ok((mut master, mut names, taken)) = inbox.recv() {
                // A name that was given for the supervisor goes first.
                names.master.take_if(|_| reporting.name.is_some());
                master.server_id = reporting.name.clone().unwrap_or(master.server_id);
                let report = Report { master: *master, machine: computer.measure(), taken, message_id: Uuid::new_v4() };
                line.clear();
                encode_named_report(&report, &names, &mut line);
                let outcome = match &reporting.path {
                    Some(path) => courier.post(path, &line),
                    None => courier.deliver(&line),
                };
                if let Err(reason) = &outcome {
                    log::debug!(target: super::LOG, "report {}: {reason}", report.message_id);
                } else {
                    log::debug!(target: super::LOG, "report {}: {} bytes handed over", report.message_id, line.len());
                }
                post.send(Note::Input(Input::Reported(outcome)));
            }
        })?;
        Ok(Reporter { outbox, stale })
    }

    /// Queues a report. It replaces one that is still waiting.
    pub(super) fn offer(&self, report: Box<MasterReport>, names: ReportNames) {
        // Only this function adds to the channel, so after removing the waiting report there is room.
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
    use crate::event_loop::mailbox::Mailbox;

    const PATIENCE: Duration = Duration::from_secs(20);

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

    fn outcome(poll: &mut Poll, mailbox: &Mailbox) -> Result<(), String> {
        let mut events = Events::with_capacity(1);
        let give_up = Instant::now() + PATIENCE;
        loop {
            if let Some(Note::Input(Input::Reported(outcome))) = mailbox.take() {
                return outcome;
            }
            assert!(Instant::now() < give_up, "nothing is told of the report");
            poll.poll(&mut events, Some(Duration::from_millis(50))).unwrap();
        }
    }

    #[test]
    fn the_newest_report_replaces_the_one_that_waits() {
        let (outbox, inbox) = bounded(1);
        let reporter = Reporter { outbox, stale: inbox.clone() };
        for pending in 0..5 {
            reporter.offer(report(pending), ReportNames::default());
        }
        assert_eq!(inbox.try_recv().unwrap().0.tasks.pending, 4);
        assert!(inbox.try_recv().is_err(), "no other waits");
        drop(inbox);
        reporter.offer(report(5), ReportNames::default());
    }

    #[test]
    fn a_report_arrives_with_what_was_measured_and_the_end_of_the_connection() {
        let mut poll = Poll::new().unwrap();
        let mailbox = Mailbox::new(poll.registry(), Token(0)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address::of(listener.local_addr().unwrap());
        let supervisor = Supervisor { address, tls: None, directory: ".".into() };
        let reporter = Reporter::start(supervisor, Reporting::default(), mailbox.post.clone()).unwrap();
        let mut ids = Vec::new();
        for pending in [7, 8] {
            reporter.offer(report(pending), ReportNames::default());
            let (mut stream, _) = listener.accept().unwrap();
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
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
