//! Persists the shared key-value store on a writer thread.

use std::io;

use mutirao_core::{CoreView, Input, Startup};
use mutirao_os::wall_clock;
use mutirao_state_machine::value_record::ValueBatch;
use mutirao_store::values::{ValueStore, ValuesWrite};
use mutirao_store::{DataDir, LogWriter};

use crate::event_loop::scheduler::LoopScheduler;

/// Keeps the shared values on disk. With `--ephemeral` it has neither a store nor a writer.
#[derive(Default)]
pub(crate) struct ValueSaver {
    /// The opened store, until the first write moves it to the writer thread.
    store: Option<ValueStore>,
    writer: Option<io::Result<LogWriter<(), ValuesWrite>>>,
    wants_table: bool,
    is_failing: bool,
}

impl ValueSaver {
    /// Opens the value store, and loads its values into `startup`. An error wraps a `StateError`.
    pub(crate) fn open(dir: Option<&DataDir>, startup: &mut Startup) -> io::Result<ValueSaver> {
        let (store, stored) = dir.map(ValueStore::open).transpose().map_err(io::Error::other)?.unzip();
        startup.values = Some(stored.unwrap_or_default());
        Ok(ValueSaver { wants_table: store.as_ref().is_some_and(ValueStore::wants_table), store, ..Default::default() })
    }

    /// Queues a write. Normally returns `None`, and the writer thread reports the result later. If there is no such
    /// thread, returns the input that reports the result to the core.
    pub(crate) fn save(&mut self, batch: ValueBatch, node: CoreView<'_>, scheduler: &LoopScheduler) -> Option<Input> {
        let table = node.values().filter(|_| self.wants_table);
        let table = table.map(|table| table.all().cloned().collect());
        let write = ValuesWrite { batch, table, now: scheduler.now, wall: wall_clock() };
        if let Some(store) = self.store.take() {
            let mailbox = scheduler.mailbox.clone();
            self.writer = Some(store.start(move |result, wants_table| {
                mailbox.run_on_loop(move |reactor| {
                    let stored = reactor.disk.values.on_stored(result, wants_table);
                    reactor.pass_input(stored);
                });
            }));
        }
        let result = match &mut self.writer {
            Some(Ok(writer)) => {
                writer.push((), write);
                writer.flush();
                return None;
            }
            Some(Err(error)) => {
                Err(format!("cannot start the thread that stores shared values: {error}; restart this node"))
            }
            None => Ok(()),
        };
        Some(self.on_stored(result, false))
    }

    /// Handles a completed write, and returns the input that reports it to the core.
    fn on_stored(&mut self, result: Result<(), String>, wants_table: bool) -> Input {
        match (&result, std::mem::replace(&mut self.is_failing, result.is_err())) {
            (Err(reason), false) => log::error!(target: crate::LOG, "values: {reason}"),
            (Ok(()), true) => log::info!(target: crate::LOG, "shared values can be written to disk again"),
            _ => {}
        }
        self.wants_table = wants_table;
        Input::ValuesStored(result)
    }
}
