//! Keeps one link parked at the master while jobs with private directories run, and answers `LOOK` on it.
//! Short jobs cause no connection.

use std::io::{self, ErrorKind};
use std::thread;
use std::time::Duration;

use mutirao_files::link::{Action, Answer, Link, Request};
use mutirao_files::{AWAY, STALLED};
use mutirao_wire::Address;

use super::{FileRun, Supply};
use crate::event_loop::mailbox::Post;
use crate::event_loop::subjects::Transfers;

/// How long a job runs before the link is opened, and the pause before it is opened again.
const PAUSE: Duration = Duration::from_millis(500);

impl Transfers<'_> {
    /// Starts the thread for the master of this run, unless there is one.
    pub(super) fn show_directory(&mut self, Supply { master, order, .. }: &Supply) {
        if order.pass.is_none() || !order.has_directory() || self.files.showing_to.contains(master) {
            return;
        }
        let post = self.scheduler.post.clone();
        let address = master.clone();
        if thread::Builder::new().name("files".into()).spawn(move || keep_parked(&post, &address)).is_ok() {
            self.files.showing_to.push(master.clone());
        }
    }

    /// The runs whose directories this master may read, oldest first.
    fn shown_to(&self, master: &Address) -> impl Iterator<Item = &FileRun> {
        self.files.runs.values().filter(move |run| {
            let order = &run.supply.order;
            run.wanted.is_some() && run.supply.master == *master && order.pass.is_some() && order.has_directory()
        })
    }
}

/// Returns when no such run is left, and fails when the node has stopped.
fn keep_parked(post: &Post, master: &Address) -> io::Result<()> {
    loop {
        thread::sleep(PAUSE);
        let address = master.clone();
        let oldest = post.ask_transfers(move |transfers| {
            let oldest = transfers.shown_to(&address).next().map(|run| &run.supply);
            let oldest = oldest.map(|it| (it.order.pass.clone(), it.tls.clone(), it.begun));
            if oldest.is_none() {
                transfers.files.showing_to.retain(|other| *other != address);
            }
            oldest
        })?;
        let Some((Some(pass), tls, begun)) = oldest else { return Ok(()) };
        if begun.elapsed() < PAUSE {
            continue;
        }
        let link = Link::open(master, tls.as_ref(), STALLED, &format!("File-Pass: {pass}\r\n"));
        let served = link.and_then(|link| serve(post, master, link, pass));
        if served.is_err_and(|error| error.kind() == ErrorKind::InvalidInput) {
            // The master is of an earlier release.
            thread::sleep(AWAY);
        }
    }
}

fn serve(post: &Post, master: &Address, mut link: Link, pass: String) -> io::Result<()> {
    link.send(&Request { action: Action::Look, pass: Some(pass), ..Request::default() })?;
    link.end()?;
    link.read_answer(&|| Ok(()))?;
    link.skip_rest()?;
    loop {
        let look = link.read_request()?.look;
        let master = master.clone();
        let (dir, look) = post.ask_transfers(move |transfers| {
            let is_meant =
                |run: &&FileRun| run.supply.order.folder == look.folder && run.supply.order.scope == look.borrower;
            let run = transfers.shown_to(&master).find(is_meant);
            (run.and_then(|run| Some(run.checkout.as_ref()?.dir())), look)
        })?;
        link.answer(dir.map_or_else(|| Ok(Answer { wait: true, ..Answer::default() }), |dir| look.answer(&dir)))?;
    }
}
