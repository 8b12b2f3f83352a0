//! Passes shared values to their store, and their changes to the connections that watch them.

use std::io;

use super::background::Continuation;
use super::clock::wall_clock;
use super::connection::{Connection, Phase};
use super::mailbox::Note;
use super::reactor::Reactor;
use mutirao_core::Node;
use mutirao_machine::LinkId;
use mutirao_store::values::{ValueStore, Write};
use mutirao_store::{Dir, LogWriter};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Message, Role};

/// A watcher gets more only while less output than this is pending. That is also its share of a turn.
const WATCH_BUFFER: usize = 16 * 1024;

/// Keeps the shared values on disk. With `--ephemeral` it has neither a store nor a writer.
#[derive(Default)]
pub(super) struct ValueSaver {
    /// The first write turns the store into the writer.
    store: Option<ValueStore>,
    writer: Option<io::Result<LogWriter<(), Write>>>,
    wants_table: bool,
    is_failing: bool,
}

impl ValueSaver {
    /// Gives a new master the values from its state directory. An error wraps a `StateError`.
    pub(super) fn open(dir: Option<&Dir>, node: &mut Node, now: Time) -> io::Result<ValueSaver> {
        if node.config().role != Role::Master {
            return Ok(ValueSaver::default());
        }
        let (store, stored) = dir.map(ValueStore::open).transpose().map_err(io::Error::other)?.unzip();
        node.start_values(stored.unwrap_or_default(), wall_clock(), now);
        Ok(ValueSaver { wants_table: store.as_ref().is_some_and(ValueStore::wants_table), store, ..Default::default() })
    }
}

impl Reactor {
    /// Called at the end of each turn, after output was written. What it sends causes another turn.
    pub(super) fn serve_values(&mut self) {
        while let Some((batch, table)) = self.node.poll_values_batch() {
            let table = self.values.wants_table.then(|| table.all().cloned().collect());
            self.store_values(Write { batch, table, now: self.now, wall: wall_clock() });
        }
        for link in self.node.watchers_behind() {
            self.send_changes(link);
        }
    }

    fn store_values(&mut self, write: Write) {
        if let Some(store) = self.values.store.take() {
            let post = self.mailbox.post.clone();
            self.values.writer = Some(store.start(move |result, wants_table| {
                post.send(Note::Continue(Continuation(Box::new(move |it| it.values_stored(&result, wants_table)))));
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
        self.values_stored(&result, false);
    }

    fn values_stored(&mut self, result: &Result<(), String>, wants_table: bool) {
        match (result, std::mem::replace(&mut self.values.is_failing, result.is_err())) {
            (Err(reason), false) => log::error!(target: super::LOG, "values: {reason}"),
            (Ok(()), true) => log::info!(target: super::LOG, "values: storing works again"),
            _ => {}
        }
        (self.values.wants_table, self.worked) = (wants_table, true);
        self.node.values_stored(result, self.now);
        self.carry_out();
    }

    fn send_changes(&mut self, link: LinkId) {
        let Some(slot) = self.connections.find(link) else { return };
        let has_room = |it: &mut Connection| it.phase == Phase::Open && it.out.pending() < WATCH_BUFFER;
        while self.connections.get(slot).is_some_and(has_room)
            && let Some(body) = self.node.poll_change(link, self.now)
        {
            let is_over = matches!(body, Body::Error(_));
            self.worked = true;
            self.perform(mutirao_machine::Output::Send { link, message: Message::plain(body) });
            if is_over {
                self.hang_up_later(slot, "read the changes of shared values too slowly");
            }
        }
    }
}
