//! Tells a master which jobs' files a client has saved, so that it knows whether it has the only copy.
//!
//! The master cannot see that itself: tiny files come with every result, and identical ones are not downloaded. A lost
//! receipt only causes a needless question before the batch is removed.

use std::io;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender};
use mutirao_files::link::{LinkPool, LinkRequest, MAX_RECEIPTS, Receipt, TransferPeer};

use super::open_link;
use crate::connection::Connection;
use crate::user_files::locked;

/// Sends receipts to one master in the background, so that saving does not wait for it. Dropping this waits until they
/// are sent.
#[derive(Default)]
pub(crate) struct ReceiptSender(Mutex<Option<(Sender<Receipt>, JoinHandle<()>)>>);

impl ReceiptSender {
    /// `pool` has the transfer connections to `master`.
    pub(super) fn send(&self, receipt: Receipt, master: &Connection, pool: &Arc<LinkPool>) {
        let mut running = locked(&self.0);
        if running.is_none() {
            let (sender, receipts) = crossbeam_channel::unbounded();
            let master = master.duplicate();
            let pool = Arc::clone(pool);
            let thread = thread::Builder::new().spawn(move || forward(&receipts, &master, &pool));
            *running = thread.ok().map(|thread| (sender, thread));
        }
        if let Some((sender, _)) = &*running {
            let _: Result<(), _> = sender.send(receipt);
        }
    }

    /// Waits until the receipts so far are sent.
    pub(crate) fn flush(&self) {
        if let Some((sender, thread)) = locked(&self.0).take() {
            drop(sender);
            let _: thread::Result<()> = thread.join();
        }
    }
}

impl Drop for ReceiptSender {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Sends together the receipts that have arrived during the previous request.
fn forward(waiting: &Receiver<Receipt>, master: &Connection, pool: &LinkPool) {
    let connect = |_| open_link(master);
    for first in waiting {
        let receipts = [first].into_iter().chain(waiting.try_iter()).take(MAX_RECEIPTS).collect();
        let request = LinkRequest { receipts, ..LinkRequest::default() };
        let peer =
            TransferPeer { timeout: Duration::ZERO, ..TransferPeer::new(pool, Some(&connect), request, &|| Ok(())) };
        let _: io::Result<_> = peer.saved();
    }
}
