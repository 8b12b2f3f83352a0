//! Passes shared values to their store, and their changes to the connections that watch them.

use std::io;

use mutirao_core::{CoreInput, Startup};
use mutirao_peers::values::Batch;
use mutirao_state_machine::LinkId;
use mutirao_store::values::{ValueStore, Write};
use mutirao_store::{Dir, LogWriter};

use crate::event_loop::background::Continuation;
use crate::event_loop::clock::wall_clock;
use crate::event_loop::mailbox::Note;
use crate::event_loop::reactor::Reactor;
use crate::sockets::connection::{Connection, Phase};

/// A watcher gets more only while less output than this is pending. That is also its share of a turn.
const WATCH_BUFFER: usize = 16 * 1024;

/// Keeps the shared values on disk. With `--ephemeral` it has neither a store nor a writer.
#[derive(Default)]
pub(crate) struct ValueSaver {
    /// The first write turns the store into the writer.
    store: Option<ValueStore>,
    writer: Option<io::Result<LogWriter<(), Write>>>,
    wants_table: bool,
    is_failing: bool,
}

impl ValueSaver {
    /// Gives a new master the values from its state directory. An error wraps a `StateError`.
    pub(crate) fn open(dir: Option<&Dir>, startup: &mut Startup) -> io::Result<ValueSaver> {
        let (store, stored) = dir.map(ValueStore::open).transpose().map_err(io::Error::other)?.unzip();
        startup.values(stored.unwrap_or_default());
        Ok(ValueSaver { wants_table: store.as_ref().is_some_and(ValueStore::wants_table), store, ..Default::default() })
    }
}

impl Reactor {
    /// Called at the end of each turn, after output was written. What it sends causes another turn.
    pub(crate) fn serve_watchers(&mut self) {
        for link in self.node.view().watchers_behind() {
            self.send_changes(link);
        }
    }

    pub(crate) fn store_values(&mut self, batch: Batch) {
        let table = self.node.view().values().filter(|_| self.values.wants_table);
        let table = table.map(|table| table.all().cloned().collect());
        let write = Write { batch, table, now: self.now, wall: wall_clock() };
        if let Some(store) = self.values.store.take() {
            let post = self.mailbox.post.clone();
            self.values.writer = Some(store.start(move |result, wants_table| {
                post.send(Note::Continue(Continuation(Box::new(move |reactor| {
                    reactor.values_stored(result, wants_table);
                    reactor.carry_out();
                }))));
            }));
        }
        let result = match &mut self.values.writer {
            Some(Ok(writer)) => {
                writer.push((), write);
                return writer.flush();
            }
            Some(Err(error)) => Err(format!("cannot start the thread that writes: {error}; restart this node")),
            None => Ok(()),
        };
        self.values_stored(result, false);
    }

    fn values_stored(&mut self, result: Result<(), String>, wants_table: bool) {
        match (&result, std::mem::replace(&mut self.values.is_failing, result.is_err())) {
            (Err(reason), false) => log::error!(target: crate::LOG, "values: {reason}"),
            (Ok(()), true) => log::info!(target: crate::LOG, "values: storing works again"),
            _ => {}
        }
        (self.values.wants_table, self.worked) = (wants_table, true);
        self.pass_result(CoreInput::ValuesStored(result));
    }

    fn send_changes(&mut self, link: LinkId) {
        let Some(slot) = self.connections.find(link) else { return };
        let has_room = |it: &mut Connection| it.phase == Phase::Open && it.out.pending() < WATCH_BUFFER;
        while self.connections.get(slot).is_some_and(has_room) {
            self.node.handle(CoreInput::WatcherHasRoom(link), self.now);
            if !self.perform_all() {
                break;
            }
        }
    }

    pub(crate) fn drop_watcher(&mut self, link: LinkId) {
        if let Some(slot) = self.connections.find(link) {
            self.hang_up_later(slot, "read the changes of shared values too slowly");
        }
    }
}
