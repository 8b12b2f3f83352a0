//! Lets a master read the files of running jobs. While jobs with private directories run, the worker keeps one idle
//! (parked) connection to the master, and answers `LOOK` requests on it. No connection is opened for short jobs.

use std::io;
use std::thread;
use std::time::Duration;

use mutirao_files::STALL_TIMEOUT;
use mutirao_files::link::{LinkAction, LinkAnswer, LinkRequest, TransferLink};
use mutirao_wire::{Address, ServerId};

use super::{FileRunEntry, RunFiles};
use crate::{TransferMailbox, Transfers};

/// How long a job must run before the connection is opened. Also the delay before reconnecting.
const PARK_DELAY: Duration = Duration::from_millis(500);

impl Transfers<'_> {
    /// Starts the thread that serves peek requests from this run's master, unless it is already running.
    pub(super) fn enable_peeking(&mut self, RunFiles { master, instructions, .. }: &RunFiles) {
        if !instructions.has_directory() || self.files.parked_at.contains(master) {
            return;
        }
        let mailbox = self.files.shared.mailbox.clone();
        let address = master.clone();
        if thread::Builder::new().name("files".into()).spawn(move || keep_parked(&*mailbox, &address)).is_ok() {
            self.files.parked_at.push(master.clone());
        }
    }

    /// The runs whose directories `master` may read, oldest first.
    fn runs_visible_to(&self, master: &Address) -> impl Iterator<Item = &FileRunEntry> {
        self.files.runs.values().filter(move |run| {
            run.stop_sender.is_some() && run.run_files.master == *master && run.run_files.instructions.has_directory()
        })
    }
}

/// Keeps an idle link open to `master`, and answers its `LOOK` requests. Returns when no run is left that it may read,
/// and fails when this node has stopped.
fn keep_parked(mailbox: &dyn TransferMailbox, master: &Address) -> io::Result<()> {
    loop {
        thread::sleep(PARK_DELAY);
        let address = master.clone();
        let oldest = mailbox.query(move |transfers| {
            let oldest = transfers.runs_visible_to(&address).next().map(|run| &run.run_files);
            let oldest = oldest.map(|it| (it.instructions.pass.clone(), it.tls.clone(), it.started_at));
            if oldest.is_none() {
                transfers.files.parked_at.retain(|other| *other != address);
            }
            oldest
        })?;
        let Some((token, tls, started)) = oldest else { return Ok(()) };
        if started.elapsed() < PARK_DELAY {
            continue;
        }
        let link = TransferLink::open(master, tls.as_ref(), STALL_TIMEOUT, &format!("File-Pass: {token}\r\n"));
        // However the link has ended, the next round opens a new one if a run is left.
        let _: io::Result<()> = link.and_then(|link| serve(mailbox, master, link, token));
    }
}

fn serve(mailbox: &dyn TransferMailbox, master: &Address, mut link: TransferLink, token: String) -> io::Result<()> {
    link.send(&LinkRequest { action: LinkAction::Look, token: Some(token), ..LinkRequest::default() })?;
    link.end()?;
    link.read_answer(&|| Ok(()))?;
    link.skip_rest()?;
    loop {
        let peek = link.read_request()?.peek;
        let master = master.clone();
        let (dir, peek) = mailbox.query(move |transfers| {
            let is_requested = |run: &&FileRunEntry| {
                let instructions = &run.run_files.instructions;
                instructions.folder == peek.folder
                    && instructions.scope.as_ref().map(ServerId::as_str) == peek.borrower.as_deref()
            };
            let run = transfers.runs_visible_to(&master).find(is_requested);
            (run.and_then(|run| Some(run.checkout.as_ref()?.dir())), peek)
        })?;
        link.answer(
            dir.map_or_else(|| Ok(LinkAnswer { wait: true, ..LinkAnswer::default() }), |dir| peek.answer(&dir)),
        )?;
    }
}
